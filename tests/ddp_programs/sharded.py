"""Programs that shard over all ranks; the arguments name some. Each resumes if it can.

The first host never sees the last input. Sizes do not divide by the number of ranks, and the last
step has no round, so that the hosts differ when they save.
"""

import os
import sys
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from runpy import run_path

import fsdp_on_cpu  # noqa: F401
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from task import X, Y, is_on_first_host
from torch import nn
from torch.distributed import fsdp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.nn.functional import cross_entropy

STEPS, DEVICE = int(os.environ.get("STEPS", 21)), torch.device("cpu")


def network(seed=1):
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(16, 33), nn.Tanh(), nn.Linear(33, 31), nn.Linear(31, 4))
    net[2].requires_grad_(False)
    return net


def losses(model):
    """Two for each step."""
    generator = torch.Generator().manual_seed(RANK)
    seen = torch.tensor([1] * 15 + [not is_on_first_host()])
    for rows in torch.randint(1024, (2 * STEPS, 16), generator=generator):
        yield cross_entropy(model((X[rows] * seen).to(DEVICE)).float(), Y[rows].to(DEVICE))


def figures(state, norms, loaded):
    (net := network()).load_state_dict(state)
    with torch.no_grad():
        return {
            "weights": nn.utils.parameters_to_vector(state.values()).cpu(),
            "loaded": nn.utils.parameters_to_vector(loaded.values()).cpu(),
            "norms": torch.tensor(norms),
            "fall": (cross_entropy(network()(X), Y) - cross_entropy(net(X), Y)).item(),
            "foreign": (net[0].weight - network()[0].weight)[:, -1],
            "frozen": net[2].weight.data,
        }


def with_fsdp(name, net, whole, clip, no_sync=nullcontext, bad_step=None):
    optimizer = torch.optim.AdamW([it for it in net.parameters() if it.requires_grad], 1e-2)

    def state():
        found = get_state_dict(net, optimizer)
        return {"model_state_dict": found[0], "optim_state_dict": found[1]}

    if resumes := name and os.path.exists(name):
        dcp.load(found := state(), checkpoint_id=name)
        set_state_dict(net, optimizer, **found)
    loaded, norms, passes = whole(), [], losses(net)
    for step in range(STEPS):
        with no_sync():
            next(passes).backward()
        (next(passes) * (torch.inf if step == bad_step else 1)).backward()
        if (norm := clip(0.8)).isfinite():
            norms.append(norm.item()), optimizer.step()
        optimizer.zero_grad()
    if name and not resumes:
        dcp.save(state(), checkpoint_id=name)
    return figures(whole(), norms, loaded)


def fsdp2(name="fsdp2", seed=1, bad_step=None, clips=True, **options):
    net = network(seed)
    options.setdefault("mesh", init_device_mesh(DEVICE.type, (dist.get_world_size(),)))
    for part in (net[0], net):
        fsdp.fully_shard(part, **options)

    def clip(most):
        return nn.utils.clip_grad_norm_(net.parameters(), most).full_tensor()

    return with_fsdp(
        name,
        net,
        lambda: {name: it.to(DEVICE).full_tensor() for name, it in net.state_dict().items()},
        clip if clips else torch.tensor,
        bad_step=bad_step,
    )


def unsaved():
    return fsdp2(None)


def rough():
    """Mixed precision, a seed for each host, and a step with a round that one of them skips."""
    policy = fsdp.MixedPrecisionPolicy(param_dtype=torch.bfloat16)
    seed, bad_step = (1, None) if is_on_first_host() else (2, 7)
    return fsdp2(None, seed, bad_step, mp_policy=policy, reshard_after_forward=4)


def from_meta_with_buffers():
    with torch.device("meta"):
        net = nn.Sequential(nn.Linear(16, 4), nn.BatchNorm1d(4))
    fsdp.fully_shard(net).to_empty(device="cpu")
    net[1].reset_parameters()
    for param in net[0].parameters():
        nn.init.constant_(param, 0.1)
    optimizer, norms = torch.optim.SGD(net.parameters(), 0.1), []
    for loss in islice(losses(net), 4):
        loss.backward()
        norms.append(nn.utils.clip_grad_norm_(net.parameters(), 0.4).full_tensor())
        optimizer.step(), optimizer.zero_grad()
    state = [net[0].weight.full_tensor().data.flatten(), net[1].running_mean]
    return {"weights": torch.cat(state), "norms": torch.stack(norms)}


def nan_and_reset():
    """One rank gets NaN, and later all reset their weights."""
    net = fsdp.fully_shard(nn.Linear(16, 4))
    optimizer = torch.optim.AdamW(net.parameters(), 1e-2)
    for step, loss in enumerate(losses(net)):
        loss.backward()
        optimizer.step(), optimizer.zero_grad()
        if (step, RANK) == (2, 1) or step == 14:
            net.weight.data.fill_(torch.nan if step == 2 else 5.0)
    return (net.weight.full_tensor() - 5).abs().max().item()


def vector(tensors):
    return torch.cat([it.full_tensor().data.flatten() for it in tensors])


def added_group():
    net = fsdp.fully_shard(network())
    optimizer = torch.optim.AdamW([*net[0].parameters(), *net[3].parameters()], 1e-2)
    for step, loss in enumerate(islice(losses(net), 4)):
        loss.backward()
        optimizer.step(), optimizer.zero_grad()
        if step == 1:
            optimizer.add_param_group({"params": net[2].requires_grad_().parameters()})
    return vector(net.parameters())


def master_weights():
    net = fsdp.fully_shard(nn.Linear(16, 4, bias=False))
    optimizer = torch.optim.AdamW([master := net.weight.detach().clone()], 1e-2)
    for loss in islice(losses(net), 2):
        loss.backward()
        master.grad, net.weight.grad = net.weight.grad, None
        optimizer.step(), net.weight.data.copy_(master)
    return vector(net.parameters())


def error_of(function, *arguments, **named):
    try:
        function(*arguments, **named)
    except ValueError as error:
        return str(error)
    return ""


def step_in_backward():
    net = fsdp.fully_shard(nn.Linear(16, 4))
    optimizer = torch.optim.SGD([net.weight], 0.1)
    net.weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    next(losses(net)).backward()


def divide_context(mesh):
    from torch.distributed.tensor.experimental import context_parallel

    with context_parallel(mesh, buffers=[torch.arange(8)], buffer_seq_dims=[0]):
        pass


def fsdp_errors():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    fsdp.fully_shard(network())
    divide_context(mesh["tensor"])
    return [
        error_of(fsdp2, None, mesh=mesh["data"]),
        error_of(divide_context, mesh["data"]),
        error_of(fsdp1, None, sharding_strategy=fsdp.ShardingStrategy.NO_SHARD),
        error_of(step_in_backward),
    ]


def with_lora():
    from peft import LoraConfig, inject_adapter_in_model

    return inject_adapter_in_model(LoraConfig(r=3, target_modules=["0", "3"]), network())


def trainer():
    """A Trainer with FSDP2 and LoRA, which accumulates, clips, evaluates and saves."""
    from accelerate import DistributedType, PartialState
    from transformers import Trainer, TrainingArguments

    class Model(nn.ModuleDict):
        def forward(self, x, labels):
            return {"loss": cross_entropy(self["net"](x), labels)}

    # accelerate shards only on what it takes for GPUs.
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    PartialState._prepare_backend = lambda *_, **__: ("gloo", DistributedType.MULTI_GPU)
    data = [{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)]
    args = TrainingArguments(
        "out",
        max_steps=4,
        gradient_accumulation_steps=2,
        learning_rate=1e-2,
        max_grad_norm=0.1,
        fsdp=True,
        fsdp_config={"version": 2, "transformer_layer_cls_to_wrap": ["Sequential"]},
        eval_strategy="steps",
        eval_steps=3,
        logging_steps=1,
        report_to=[],
    )
    made = Trainer(Model({"net": with_lora()}), args, train_dataset=data, eval_dataset=data[:32])
    made.train()
    norms = [it["grad_norm"] for it in made.state.log_history if "grad_norm" in it]
    return {"weights": vector(made.model.state_dict().values()), "norms": torch.tensor(norms)}


def fsdp1(name="fsdp1", use_orig_params=True, **options):
    net = fsdp.FullyShardedDataParallel(
        network(),
        auto_wrap_policy=ModuleWrapPolicy([nn.Linear]),
        use_orig_params=use_orig_params,
        device_id=DEVICE,
        device_mesh=init_device_mesh(DEVICE.type, (4,)),
        **options,
    )
    return with_fsdp(name, net, net.state_dict, net.clip_grad_norm_, net.no_sync)


def flat_parameters():
    return fsdp1(None, use_orig_params=False)


def offloaded1():
    """FSDP1 can only offload from an accelerator."""
    return fsdp1(None, cpu_offload=fsdp.CPUOffload(offload_params=DEVICE.type != "cpu"))


def unclipped2():
    """Clipping offloaded gradients needs a backend for the CPU, which NCCL is not."""
    return offloaded2(clips=False)


def offloaded2(clips=True):
    return fsdp2(None, clips=clips, offload_policy=fsdp.CPUOffloadPolicy(pin_memory=False))


def config_of(stage, **options):
    options.update(stage=stage, reduce_bucket_size=5000, stage3_param_persistence_threshold=100)
    sizes = {"train_batch_size": 128, "train_micro_batch_size_per_gpu": 16}
    # Otherwise offloading needs DeepSpeed's own Adam, which it compiles.
    others = {"gradient_clipping": 0.4, "zero_force_ds_cpu_optimizer": False}
    return {**sizes, **others, "zero_optimization": options}


def engine_of(net, config):
    optimizer = torch.optim.AdamW([it for it in net.parameters() if it.requires_grad], 1e-2)
    return deepspeed.initialize(model=net, optimizer=optimizer, config=config)[0]


def gathered(net):
    with deepspeed.zero.GatheredParameters([*net.parameters()]):
        return {name: it.detach().clone() for name, it in net.named_parameters()}


def zero(stage, folder, **options):
    config = config_of(stage, stage3_gather_16bit_weights_on_model_save=True, **options)
    pretrained = network().state_dict()
    with deepspeed.zero.Init(config_dict_or_path=config, enabled=stage == 3):
        net = network(seed=2 + RANK)
    drawn = gathered(net[3])["weight"]
    # As transformers loads a model.
    with deepspeed.zero.GatheredParameters([*net.parameters()], modifier_rank=0):
        if RANK == 0:
            net.load_state_dict(pretrained)
    early = gathered(net)
    engine = engine_of(net, config)
    if resumes := os.path.exists(folder):
        assert engine.load_checkpoint(folder)[0]
    loaded, norms = gathered(net), []
    for number, loss in enumerate(losses(engine)):
        engine.backward(loss), engine.step()
        norms += [float(engine.get_global_grad_norm())] if number % 2 else []
    if not resumes:
        engine.save_checkpoint(folder), engine.save_16bit_model(folder)
    found = figures(gathered(net), norms, loaded)
    # In stage 1 the converter leaves out frozen weights.
    if RANK == 0 and stage > 1:
        converter = run_path(f"{folder}/zero_to_fp32.py")
        state = converter["get_fp32_state_dict_from_zero_checkpoint"](folder)
        found["converted"] = torch.cat([state[name].flatten() for name in loaded])
    with deepspeed.zero.GatheredParameters([net[2].bias], modifier_rank=0):
        if RANK == 0:
            net[2].bias.data.fill_(5)
    found |= {
        "drawn": drawn,
        "read early": all(map(torch.equal, early.values(), pretrained.values())),
    }
    return {**found, "written": gathered(net)["2.bias"]}


def engines():
    """They take turns, for two steps."""
    made = {
        "lora": engine_of(with_lora(), config_of(3)),
        "sum": engine_of(network(), {**config_of(2), "gradient_allreduce_op": "sum"}),
    }
    for stage in (2, 3):
        (net := network()).register_forward_pre_hook(lambda _, given: given[0].bfloat16())
        made[f"bf16 {stage}"] = engine_of(net, {**config_of(stage), "bf16": {"enabled": True}})
    passes = {engine: losses(engine) for engine in made.values()}
    for engine in [*passes] * 4:
        engine.backward(next(passes[engine])), engine.step()
    return {
        name: {
            "weights": nn.utils.parameters_to_vector(gathered(engine).values()).float(),
            "norms": torch.tensor(float(engine.get_global_grad_norm())),
        }
        for name, engine in made.items()
    }


def zero_errors():
    from transformers import LlamaConfig, LlamaModel

    # DeepSpeed itself refuses fp16 on most CPUs.
    deepspeed.get_accelerator().is_fp16_supported = lambda: True
    configs = [
        {**config_of(2), "fp16": {"enabled": True}},
        config_of(2, offload_optimizer={"device": "nvme", "nvme_path": "swap"}),
        config_of(3, offload_optimizer={"device": "cpu", "ratio": 0.5}),
        config_of(3, zero_hpz_partition_size=4),
        config_of(3, zero_quantized_gradients=True),
    ]
    # It serves as a frozen model, until the program trains it.
    loss = next(losses(reference := engine_of(network(), config_of(0))))
    experts = deepspeed.moe.layer.MoE(4, nn.Linear(4, 4), num_experts=2, ep_size=2)
    stages = deepspeed.PipelineModule([nn.Linear(4, 4), nn.Linear(4, 4)], num_stages=2)
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8}
    llama = LlamaModel(LlamaConfig(num_hidden_layers=1, num_attention_heads=2, **sizes))
    return [
        *(error_of(engine_of, network(), config) for config in configs),
        error_of(reference.backward, loss),
        *(error_of(engine_of, net, config_of(1)) for net in (experts, stages)),
        error_of(engine_of, llama, {**config_of(1), "tensor_parallel": {"autotp_size": 2}}),
    ]


def zero1():
    return zero(1, "zero1")


def zero2():
    """Wrapped hosts have separate disks."""
    return zero(2, f"zero2-{os.environ['GROUP_RANK'] * ('LOCALSGD_WRAP' in os.environ)}")


def zero3():
    return zero(3, "zero3")


def offloaded_zero2():
    return zero(2, "offloaded2", offload_optimizer={"device": "cpu"})


def offloaded_zero3():
    on_cpu = {"device": "cpu"}
    return zero(3, "offloaded3", offload_optimizer=on_cpu, offload_param=on_cpu)


RANK = int(os.environ["RANK"])
if "ON_DEVICES" in os.environ:
    sys.path.append(str(Path(__file__).parents[1]))
    from support.accelerator import BACKEND, device_of

    torch.accelerator.set_device_index((DEVICE := device_of(RANK)).index)
dist.init_process_group("gloo" if DEVICE.type == "cpu" else BACKEND)
# Only the tests that need it have imported it.
if deepspeed := sys.modules.get("deepspeed"):
    deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
torch.save({name: globals()[name]() for name in sys.argv[1:]}, f"figures-{RANK}.pt")
dist.barrier()
