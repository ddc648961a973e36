"""Compressed rounds that stay on the device have the host's bits, and copy only their messages."""

import gc
from copy import deepcopy
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import SGD

import localsgd.torch as ours
from localsgd import NotFiniteError, codecs, outer
from localsgd.comm import native
from localsgd.comm.reduction.batches import offsets_of
from localsgd.torch.device import room, to_device, to_host
from localsgd.torch.device.codecs import DeviceCodec
from support.accelerator import SIM, device_of, on_devices, simulated
from support.kernels import hard_values

CODECS = [codecs.Int8(), codecs.E5M2(), codecs.E3M0(), codecs.TwoBit(), codecs.Sign(64)]
LOCAL = {"period": 4, "bits": 2, "fragments": 2, "delay": 1, "outer_momentum": 0.5}


def diloco(codec):
    return lambda inner, model, **given: ours.DiLoCo(inner, 4, compress=codec, **given)


def streaming(codec):
    return lambda inner, model, **given: ours.StreamingDiLoCo(
        inner, 4, fragments=2, delay=1, compress=codec, **given
    )


def tuned(**setting):
    settings = {0: {**LOCAL, **setting}}
    return lambda inner, model, **given: ours.AutoSGD(
        inner, model=model, settings=settings, **given
    )


def local_sgd(inner, model, **given):
    return ours.LocalSGD(inner, 4, compress=codecs.Int8(), error_feedback=False, **given)


def overlapped(inner, model, **given):
    return ours.OverlappedSGD(inner, 4, 3, compress=codecs.Sign(), **given)


METHODS = {
    "blocking": diloco(codecs.TwoBit()),
    "plain mean without feedback": local_sgd,
    "streaming": streaming(codecs.E3M0()),
    "keeping progress": overlapped,
    "direct": tuned(direct=True),
    "direct and blocking": tuned(direct=True, fragments=1, delay=0, bits=1),
    "tuned through owners": tuned(),
}


class Job:
    """Gradients are drawn on the host, so that the device's kernels do not round them."""

    def __init__(self, make, comm, device, *, stays, sizes=(70_001, 300, 7), dtype=torch.float32):
        self.model = nn.ParameterList(torch.ones(size, dtype=dtype) for size in sizes).to(device)
        inner = SGD(self.model.parameters(), lr=0.5)
        self.optimizer = make(inner, self.model, comm=comm, outer_on_device=stays)
        self.comm = comm

    def gradients(self, step):
        random = torch.Generator().manual_seed(100 * step + self.comm.rank)
        drawn = [torch.randn(len(param), generator=random) for param in self.model]
        return [grad.to(param) for grad, param in zip(drawn, self.model, strict=True)]

    def step(self, gradients, samples=None):
        self.optimizer.zero_grad()
        if samples is not None:
            self.optimizer.record_samples(samples)
        torch.autograd.backward([*self.model], gradients)
        self.optimizer.step()

    def train(self, steps, samples=None):
        for step in steps:
            self.step(self.gradients(step), samples)
        return self

    def weights(self):
        return torch.cat([param.detach().float() for param in self.model]).cpu()


def assert_equal(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("codec", CODECS, ids=lambda codec: codec.name)
def test_the_codecs_of_a_device_have_the_messages_and_values_of_numpy(codec):
    device = device_of(0)
    for seed in range(6):
        random = np.random.default_rng(seed)
        lengths = (random.choice([1, 255, 256, 1000]) + random.integers(2, size=3)).tolist()
        values = hard_values(random, sum(lengths), np.float32)
        offsets = offsets_of(codec, lengths)
        wanted = np.zeros(offsets[-1], np.uint8)
        decoded = np.empty_like(values)
        ends = np.cumsum(lengths)
        for end, count, offset in zip(ends, lengths, offsets, strict=False):
            message = wanted[offset : offset + codec.encoded_bytes(count)]
            codec.encode(values[end - count : end], message)
            codec.decode(message, decoded[end - count : end])

        on_device = DeviceCodec(codec, device)
        (tensor,) = to_device([torch.from_numpy(values)], [device])
        found = np.zeros_like(wanted)
        on_device.download(on_device.encode(tensor, lengths), lengths, found)
        for message in wanted, found:
            (result,) = to_host([on_device.decode(on_device.upload(message, lengths), lengths)])
            is_finite = np.isfinite(decoded)
            assert np.array_equal(result.isfinite(), is_finite)
            assert result.numpy()[is_finite].tobytes() == decoded[is_finite].tobytes()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", METHODS)
def test_numpy_the_kernels_and_the_device_agree_bit_for_bit(name, dtype, monkeypatch):
    def work(stays, comm, device):
        job = Job(METHODS[name], comm, device, stays=stays, dtype=dtype)
        samples = [3, 0, 1][comm.rank]
        job.train(range(9), samples)
        before = job.weights()
        job.optimizer.flush()
        after = job.train(range(9, 14), samples).weights()
        job.optimizer.close()
        return before, after

    run = partial(on_devices, 3, hosts="1+1+1")
    with_kernels = run(partial(work, False))
    assert_equal(run(partial(work, True)), with_kernels)
    monkeypatch.setattr(native, "kernels", None)
    assert_equal(run(partial(work, False)), with_kernels)


@pytest.mark.parametrize("name", ["blocking", "streaming", "direct"])
def test_hosts_may_differ_in_their_path(name, mode):
    def work(stays, comm, device):
        device = device if comm.rank else torch.device("cpu")
        job = Job(METHODS[name], comm, device, stays=stays).train(range(10))
        job.optimizer.close()
        return job.weights()

    run = partial(on_devices, 2, hosts="1+1")
    assert_equal(run(partial(work, True)), run(partial(work, False)))


@pytest.mark.parametrize("name", ["direct", "direct and blocking"])
def test_only_one_host_may_have_the_option(name):
    def work(ranks, comm, device):
        job = Job(METHODS[name], comm, device, stays=comm.rank in ranks).train(range(6))
        job.optimizer.close()
        return job.weights()

    run = partial(on_devices, 2, hosts="1+1")
    assert_equal(run(partial(work, [1])), run(partial(work, [])))


def test_a_save_after_a_round_without_samples_keeps_the_anchor():
    def work(stays, comm, device):
        job = Job(METHODS["streaming"], comm, device, stays=stays).train(range(3), samples=0)
        job.optimizer.state_dict()
        job.train(range(3, 12), samples=1).optimizer.close()
        return job.weights()

    run = partial(on_devices, 2, hosts="1+1")
    assert_equal(run(partial(work, True)), run(partial(work, False)))


@pytest.mark.parametrize("saved_after", [6, 7])
@pytest.mark.parametrize("name", ["blocking", "streaming", "keeping progress", "direct"])
def test_a_state_of_either_path_resumes_on_the_other(name, saved_after):
    def work(comm, device):
        make = partial(Job, METHODS[name], comm, device)
        found = []
        for stays in True, False:
            job = make(stays=stays).train(range(saved_after))
            state = deepcopy([job.model.state_dict(), job.optimizer.state_dict()])
            found.append(job.train(range(saved_after, 13)).weights())
            job.optimizer.close()
            resumed = make(stays=not stays)
            resumed.model.load_state_dict(state[0])
            resumed.optimizer.load_state_dict(state[1])
            found.append(resumed.train(range(saved_after, 13)).weights())
            resumed.optimizer.close()
        assert_equal(found, [found[-1]] * 4)

    on_devices(2, work, hosts="1+1")


@simulated
@pytest.mark.parametrize(
    ("make", "is_blocking"),
    [
        (diloco(codecs.TwoBit()), True),
        (streaming(codecs.TwoBit()), False),
        (tuned(direct=True), False),
        (tuned(), False),
    ],
)
def test_a_period_in_two_bits_copies_only_its_messages(make, is_blocking):
    sizes = [1 << 18] * 4

    def work(stays, comm, device):
        job = Job(make, comm, device, stays=stays, sizes=sizes).train(range(10))
        gradients = job.gradients(0)
        torch.accelerator.synchronize(device)
        gc.collect()
        comm.barrier()
        with SIM.counting() as used:
            for _ in range(8):
                job.step(gradients)
        job.optimizer.close()
        return used

    two_models = 2 * 4 * sum(sizes)
    run = partial(on_devices, 2, hosts="1+1")
    for used, on_host in zip(run(partial(work, True)), run(partial(work, False)), strict=True):
        assert max(used["to_host"], used["to_device"]) <= 0.08 * two_models
        assert min(on_host["to_host"], on_host["to_device"]) >= 0.7 * two_models
        assert is_blocking or used["waits"] <= on_host["waits"]


@pytest.mark.parametrize("name", ["blocking", "streaming"])
def test_nan_names_its_rank_and_changes_no_other_worker(name):
    def work(comm, device):
        job = Job(METHODS[name], comm, device, stays=True).train(range(4))
        gradients = job.gradients(4)
        if comm.rank == 1:
            for grad in gradients:
                grad[3] = torch.nan
        job.step(gradients)
        with pytest.raises(NotFiniteError, match="on rank 1"):
            job.train(range(5, 12))
        assert comm.rank == 1 or job.weights().isfinite().all()

    on_devices(2, work, hosts="1+1")


@pytest.mark.parametrize(
    "options",
    [
        {"compress": codecs.FLOAT16},
        {"compress": codecs.Int8(stochastic=True)},
        {"compress": codecs.Int8(), "fault_tolerant": True},
    ],
    ids=str,
)
def test_other_rounds_stay_on_the_host(options, monkeypatch):
    monkeypatch.setattr(room, "free_bytes", lambda device: 0)

    def work(stays, comm, device):
        def make(inner, model, **given):
            return ours.LocalSGD(inner, 4, outer=outer.SGD(momentum=0.5), **options, **given)

        return Job(make, comm, device, stays=stays).train(range(8)).weights()

    run = partial(on_devices, 2, hosts="1+1")
    assert_equal(run(partial(work, True)), run(partial(work, False)))


def test_a_device_without_room_is_refused_at_the_start(monkeypatch):
    # Two hosts need 16 bytes per parameter.
    monkeypatch.setattr(room, "free_bytes", lambda device: 15e6)

    def work(comm, device):
        make = partial(Job, METHODS["blocking"], comm, device, stays=True)
        make(sizes=[900_000])
        with pytest.raises(MemoryError, match=r"need 16 MB of .* leave out outer_on_device"):
            make(sizes=[1_000_000])

    on_devices(2, work, hosts="1+1")
