"""A Trainer that shards over all ranks, and resumes if it can: sharded_trainer.py KIND OUT STEPS"""

import json
import os
import sys
import time
from pathlib import Path

import psutil
import torch
from accelerate import DistributedType, PartialState
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    default_data_collator,
)
from transformers.trainer_utils import get_last_checkpoint


class Times(TrainerCallback):
    def on_step_begin(self, args, state, control, **others):
        if state.is_world_process_zero:
            links = psutil.net_io_counters(pernic=True)
            sent = sum(link.bytes_sent for name, link in links.items() if name != "lo")
            print(f"after step {state.global_step} at {time.monotonic()} sent {sent}", flush=True)


kind, out, steps = sys.argv[1:]
# accelerate shards only on what it takes for GPUs.
PartialState._prepare_backend = lambda *_, **__: ("gloo", DistributedType.MULTI_GPU)
torch.distributed.init_process_group("gloo")
options = {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}}
if kind != "fsdp2":
    import deepspeed

    # Otherwise it compiles an extension for inference on the CPU.
    deepspeed.ops.__compatible_ops__ = {}
    sizes = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_clipping")
    zero = {"stage": 3, "reduce_bucket_size": "auto", "stage3_param_persistence_threshold": "auto"}
    if kind == "offload":
        # The Trainer then takes DeepSpeed's own Adam, which is compiled at its first use.
        zero |= {"offload_optimizer": {"device": "cpu"}, "offload_param": {"device": "cpu"}}
        zero |= {"stage3_gather_16bit_weights_on_model_save": True}
    options = {"deepspeed": {**dict.fromkeys(sizes, "auto"), "zero_optimization": zero}}
arguments = TrainingArguments(
    out, max_steps=int(steps), per_device_train_batch_size=4, learning_rate=1e-3, save_steps=16,
    logging_steps=8, report_to=[], disable_tqdm=True, dataloader_pin_memory=False,
    **options,
)  # fmt: skip
torch.manual_seed(0)
model = AutoModelForCausalLM.from_pretrained("model")
if kind == "zero3":
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(r=16, target_modules="all-linear"))
lines = Path(f"data-{os.environ['NODE_RANK']}/train.jsonl").read_text().splitlines()
texts = [json.loads(line)["text"] for line in lines]
tokenizer = AutoTokenizer.from_pretrained("model")
tokens = tokenizer(texts)["input_ids"]
data = [{"input_ids": it[:30], "labels": it[:30]} for it in tokens]
trainer = Trainer(
    model, arguments, train_dataset=data, processing_class=tokenizer, callbacks=[Times],
    data_collator=default_data_collator,
)  # fmt: skip
trainer.train(get_last_checkpoint(out) if os.path.isdir(out) else None)
torch.distributed.barrier()
