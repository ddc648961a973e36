"""A Trainer that stops early; each rank saves how far its model is from the best checkpoint."""

import torch
from safetensors.torch import load_file
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 8)

    def forward(self, x, labels):
        return {"loss": (self.layer(x) - labels).square().mean()}


class Stop(TrainerCallback):
    def on_evaluate(self, args, state, control, **others):
        control.should_training_stop = state.global_step == 18


torch.manual_seed(0)
data = [{"x": x, "labels": x.flip(0)} for x in torch.randn(512, 8)]
arguments = TrainingArguments(
    "out",
    use_cpu=True,
    ddp_backend="gloo",
    learning_rate=0.01,
    eval_strategy="steps",
    eval_steps=9,
    save_steps=9,
    load_best_model_at_end=True,
    report_to=[],
    disable_tqdm=True,
)
model = Model()
trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=data[:16], callbacks=[Stop()])
trainer.train()
best = load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors")
distance = max((best[name] - it).abs().max().item() for name, it in model.state_dict().items())
torch.save((trainer.state.best_global_step, distance), f"result-{arguments.process_index}.pt")
torch.distributed.barrier()
