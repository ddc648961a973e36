"""Means between devices, as with NCCL, have the bits of those on the host."""

from __future__ import annotations

import warnings
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import Parameter

import localsgd
import localsgd.torch as ours
from localsgd import MismatchError, NotFiniteError
from localsgd.comm import FLOAT16, NoWeight
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device import link_for, mean
from localsgd.torch.distributed.versions import method_of
from support.accelerator import on_connected_devices

DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
LAYOUTS = ["1", "2", "1+1", "3", "2+1", "1+2", "4", "2+2", "0,3/1,2", "1+2+1"]
SAMPLES = [(3, 1, 5, 2), (7, 0, 3, 0)]
COUNT = 10_007
RARELY = 1_000_000


def size_of(hosts: str) -> int:
    ranks = hosts.replace("/", ",").split(",")
    return len(ranks) if "/" in hosts else sum(map(int, hosts.split("+")))


def values(rank: int, dtype: torch.dtype, count: int = COUNT) -> Tensor:
    """Close to those of other ranks, far from them, the smallest there are, and zeros."""
    common, own = torch.Generator().manual_seed(1), torch.Generator().manual_seed(100 + rank)
    found = torch.randn(count, generator=common, dtype=torch.float64)
    found += 1e-3 * torch.randn(count, generator=own, dtype=torch.float64)
    found[::5] = 100 * torch.randn(len(found[::5]), generator=own, dtype=torch.float64)
    found[1::7] *= torch.finfo(dtype).tiny
    found[2::11] = -0.0 if rank % 2 else 0.0
    found[3::13] = -0.0
    return found.to(dtype)


def bits(tensor: Tensor) -> bytes:
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


def assert_bits_of_the_host(size, work, *, hosts="", on_devices=True):
    """``work(comm, device)`` returns the same for the CPU, whose means the host computes."""

    def body(comm, device):
        expected, before = work(comm, torch.device("cpu")), comm.traffic.host_read
        with pytest.MonkeyPatch.context() as patch:
            # Then the traffic has only what is read in the host's memory.
            patch.setattr(mean.Link, "_count_bytes", lambda link, received, sent: None)
            found = work(comm, device)
        assert not on_devices or comm.traffic.host_read == before
        assert found == expected, f"{found!r:.2000} is not {expected!r:.2000}"

    on_connected_devices(size, body, hosts)


@pytest.mark.parametrize("hosts", LAYOUTS)
def test_averages_have_the_bits_of_the_host(hosts):
    """Of all dtypes, with weights and without, on every layout; no neighbour's memory is read."""

    def work(comm, device):
        found = []
        for samples in (None, *SAMPLES):
            params = [Parameter(values(comm.rank, dtype).to(device)) for dtype in DTYPES]
            own, averager = [*map(bits, params)], ours.PeriodicModelAverager(RARELY, 0, comm)
            if samples is not None:
                averager.record_samples(samples[comm.rank])
            assert averager.average_parameters(params)
            found.append([*map(bits, params)])
            assert samples is not None or comm.size == 1 or own != found[-1]
        return found

    assert_bits_of_the_host(size_of(hosts), work, hosts=hosts)


def model() -> nn.Module:
    """Weights in another order of memory, complex, tied, of no dimension, and of no element."""
    made = nn.Module()
    made.conv = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    made.complex = Parameter(torch.zeros(5, 2, dtype=torch.complex64))
    made.tied = made.conv.weight
    made.scalar = Parameter(torch.zeros(()))
    made.none = Parameter(torch.zeros(0, 3))
    made.half = nn.Linear(3, 2, dtype=torch.float16)
    return made


def filled(rank: int) -> nn.Module:
    made = model()
    for number, param in enumerate(made.parameters()):
        random = torch.Generator().manual_seed(10 * number + rank)
        param.detach().copy_(torch.randn(param.shape, generator=random, dtype=param.dtype))
    return made


@pytest.mark.parametrize("by_function", [False, True])
def test_every_form_of_parameter_is_averaged_where_it_is(by_function):
    def work(comm, device):
        params = [*filled(comm.rank).to(device).parameters()]
        addresses = [param.data_ptr() for param in params]
        if by_function:
            ours.average_parameters(params, None)
        else:
            ours.PeriodicModelAverager(RARELY).average_parameters(params)
        assert device.type == "cpu" or [param.data_ptr() for param in params] == addresses
        return [*map(bits, params)]

    assert_bits_of_the_host(3, work)


def test_groups_of_a_hierarchy_get_their_own_connections():
    """Pairs after steps 0 and 2, all after step 4."""

    def work(comm, device):
        params = [Parameter(values(comm.rank, dtype, 101).to(device)) for dtype in DTYPES]
        averager, found = ours.HierarchicalModelAverager({2: 2, 4: 4}), []
        for step in range(5):
            for param in params:
                param.detach().add_(comm.rank + step)
            averager.average_parameters(params)
            found += map(bits, params)
        return found

    assert_bits_of_the_host(4, work)


def test_a_pair_of_torchs_own_is_averaged_there():
    def body(comm, device):
        param = Parameter(torch.tensor([float(comm.rank)], device=device))
        ours.average_parameters([param], dist.new_group([0, 2]))
        return param.item()

    assert on_connected_devices(3, body) == [1.0, 1.0, 1.0]


@pytest.mark.parametrize("policy", ["raise", "leave out"])
def test_what_is_not_finite_is_reported_as_on_the_host(policy):
    def work(comm, device):
        param = Parameter(torch.tensor([[1.0, torch.nan, 3.0][comm.rank], 2.0], device=device))
        inner = localsgd.ModelAverager(localsgd.every(1), comm, guard=localsgd.Guard(policy))
        said = ""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)
            try:
                adapter_of(inner)
                inner.average_parameters([param])
            except NotFiniteError as error:
                said = str(error)
        assert ("rank 1, the first in '0' (number 0)" in said) == (policy == "raise")
        return said, bits(param)

    assert_bits_of_the_host(3, work, on_devices=False)


def test_ranks_that_differ_are_named_with_the_parameter():
    def body(comm, device):
        shape, dtype = 2 + (comm.rank == 1), torch.float16 if comm.rank == 2 else torch.float32
        said = []
        for ones in (torch.ones(shape), torch.ones(2, dtype=dtype)):
            with pytest.raises(MismatchError) as raised:
                ours.PeriodicModelAverager(RARELY).average_parameters([Parameter(ones.to(device))])
            said.append(str(raised.value))
        return said

    for shapes, dtypes in on_connected_devices(3, body):
        assert "parameter '0'" in shapes and "rank 1" in shapes and "float32[3]" in shapes
        assert "parameter '0'" in dtypes and "rank 2" in dtypes and "float16[2]" in dtypes


def test_ranks_at_different_steps_raise_before_anything_changes():
    def body(comm, device):
        param = Parameter(torch.tensor([float(comm.rank)], device=device))
        averager = ours.PeriodicModelAverager(1 + RARELY)
        averager.step = comm.rank * (1 + RARELY)
        with pytest.raises(MismatchError, match="after step"):
            averager.average_parameters([param])
        return param.item()

    assert on_connected_devices(2, body) == [0.0, 1.0]


def test_weights_that_are_all_zero_are_an_error_on_every_rank():
    def body(comm, device):
        averager = ours.PeriodicModelAverager(RARELY)
        averager.record_samples(0)
        with pytest.raises(NoWeight):
            averager.average_parameters([Parameter(torch.ones(2, device=device))])

    on_connected_devices(2, body)


def test_outer_steps_are_taken_on_the_host_by_default():
    def work(comm, device):
        param = Parameter(values(0, torch.float32, 501).to(device))
        training = ours.DiLoCo(torch.optim.SGD([param], lr=0.125), 2)
        for _ in range(4):
            param.grad = values(comm.rank, torch.float32, 501).to(device)
            training.step()
        return bits(param)

    assert_bits_of_the_host(2, work, on_devices=False)


def test_scaffold_finds_the_optimum_of_all_workers():
    """The optima 0 and 5 with curvatures 1 and 4 give 4."""

    def body(comm, device):
        curvature, optimum = [(1.0, 0.0), (4.0, 5.0)][comm.rank]
        param = Parameter(torch.zeros(1, device=device))
        optimizer = ours.SCAFFOLD(torch.optim.SGD([param], lr=0.05), period=10)
        for _ in range(150):
            param.grad = curvature * (param.detach() - optimum)
            optimizer.step()
        return param.item()

    assert on_connected_devices(2, body) == [pytest.approx(4, abs=1e-2)] * 2


def test_an_observer_sees_the_parameters_before_and_after_the_mean():
    class Looking:
        def before(self, arenas, *others):
            self.seen = arenas[0].flat.tolist()

        def after(self, arenas, held):
            self.seen += arenas[0].flat.tolist()

    def body(comm, device):
        param, looking = Parameter(torch.zeros(1, device=device)), Looking()
        averager = ours.PeriodicModelAverager(RARELY)
        averager.begin([param])
        param.detach().fill_(2.0 * comm.rank)
        averager.listeners.append(looking)
        averager.average_parameters([param])
        return looking.seen, param.item()

    assert on_connected_devices(2, body) == [([0.0, 1.0], 1.0), ([2.0, 1.0], 1.0)]


def test_nan_on_a_device_is_found_before_a_codec_gets_it():
    def body(comm, device):
        averager = ours.PeriodicModelAverager(RARELY, comm=comm, compress=FLOAT16)
        param = Parameter(torch.ones(4, device=device))
        averager.begin([param])
        param.detach().fill_(torch.nan if comm.rank == 1 else 2.0)
        with pytest.raises(NotFiniteError, match="rank 1"):
            averager.average_parameters([param])

    on_connected_devices(2, body, "1+1")


def test_workers_are_compared_by_the_mean_on_their_devices():
    def body(comm, device):
        guard = localsgd.Guard(verify=localsgd.every(1))
        averager = ours.PeriodicModelAverager(RARELY, comm=comm, guard=guard)
        param = Parameter(torch.full((3,), 2.0 * comm.rank, device=device))
        averager.average_parameters([param])
        return param.tolist()

    assert on_connected_devices(3, body) == [[2.0] * 3] * 3


class Counted:
    """A group that counts what a rank sends to others."""

    def __init__(self, group: Any) -> None:
        self._group, self.sent, self.calls = group, 0, 0

    def all_to_all_single(self, output: Tensor, given: Tensor, *splits: Any) -> Any:
        self._count(given.nbytes // self._group.size())
        return self._group.all_to_all_single(output, given, *splits)

    def all_gather_single(self, output: Tensor, given: Tensor) -> Any:
        self._count(given.nbytes)
        return self._group.all_gather_single(output, given)

    def _count(self, to_each: int) -> None:
        self.sent += to_each * (self._group.size() - 1)
        self.calls += 1


@pytest.mark.parametrize("size", [2, 3, 4])
@pytest.mark.parametrize(("elements", "pieces"), [(5, 17), (42, 2), (1000, 1)])
def test_pieces_make_the_same_mean_for_the_bytes_of_a_ring(size, elements, pieces):
    """2 (N - 1) / N of the buffer; a piece has some elements of each shard of 84."""

    def body(comm, device):
        own = values(comm.rank, torch.float32, 84 * size)
        flat = own.to(device)
        link = link_for(comm, [flat])
        counted = replace(link, group=Counted(link.group))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(mean, "PIECE_BYTES", 4 * size * elements)
            counted.average(flat.tensor_split([3, 3, 90, 91]), [1.0] * size)
        comm.allreduce(own.numpy(), "mean")
        return bits(flat) == bits(own), counted.group.sent, counted.group.calls

    assert on_connected_devices(size, body) == [(True, 2 * (size - 1) * 84 * 4, 2 * pieces)] * size


@pytest.mark.ci
@pytest.mark.parametrize(("hosts", "between", "within"), [("1+1", 4000, 0), ("2", 0, 4000)])
def test_traffic_counts_the_bytes_of_rounds_and_gradients(hosts, between, within):
    def body(comm, device):
        model = nn.Linear(100, 10, bias=False).to(device)
        inner = torch.optim.SGD(model.parameters(), lr=0.5)
        optimizer = ours.LocalSGD(inner, 2, model=model, warmup_steps=3)
        for _ in range(5):
            model(torch.ones(100, device=device)).sum().backward()
            optimizer.step()
        of_gradients = optimizer.averager.rule.rounds.gradient_traffic
        traffic = optimizer.traffic
        return traffic.sent, traffic.received, traffic.host_read, of_gradients.sent // 4000

    assert (
        on_connected_devices(2, body, hosts) == [(between, between, within, 3 * bool(between))] * 2
    )


@pytest.mark.parametrize("hosts", ["2+2", "0,3/1,2", "1+3", "1+2+1"])
def test_hosts_reduce_their_values_before_they_send_them(hosts):
    """Each of H hosts sends 2 (H - 1) / H of the buffer, which is less than a ring of all ranks."""

    def body(comm, device):
        own, sent = values(comm.rank, torch.float32, 840), []
        link, near = link_for(comm, [flat := own.to(device)]), comm.topology.neighbours(comm.rank)

        def exchange(output, given, to_receive, to_send):
            sent.extend(nbytes for rank, nbytes in enumerate(to_send) if rank not in near)
            return method_of(link.group, "all_to_all_single")(output, given, to_receive, to_send)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(mean, "PIECE_BYTES", 1000)
            counted = replace(link, group=SimpleNamespace(all_to_all_single=exchange))
            before = comm.traffic
            counted.average(flat.tensor_split([3, 3, 90, 91]), [1.0] * 4)
            assert (comm.traffic - before).sent == sum(sent)
        comm.allreduce(own.numpy(), "mean")
        count, of_ranks = len(comm.topology.hosts), comm.collect(sum(sent))
        assert sum(of_ranks[rank] for rank in near) == 2 * (count - 1) * 840 * 4 / count
        assert bits(flat) == bits(own)

    on_connected_devices(4, body, hosts)


@pytest.mark.parametrize("method", [ours.LocalSGD, partial(ours.DiLoCo, outer_on_device=True)])
@pytest.mark.parametrize("guard", [localsgd.Guard(), None])
def test_what_is_not_finite_stays_or_spreads_as_on_the_host(method, guard):
    """Rank 1 has one such element. Then the difference of two finite ones overflows."""

    def work(comm, device):
        found = []
        for numbers in ((1.0, torch.nan), (1.0, torch.inf), (-torch.inf, 1.0), (3e38, -3e38)):
            param = Parameter(torch.zeros(9, device=device))
            optimizer = method(torch.optim.SGD([param], lr=1.0), 1, guard=guard)
            param.grad = torch.tensor([1.0 + comm.rank] * 8 + [numbers[comm.rank]], device=device)
            with pytest.MonkeyPatch.context() as patch, np.errstate(all="ignore"):
                patch.setattr(mean, "PIECE_BYTES", 16)
                try:
                    optimizer.step()
                except NotFiniteError as error:
                    found.append(str(error))
            found.append(str(param.tolist()))
        assert len(found) == (8 if guard else 4)
        return found

    assert_bits_of_the_host(2, work, on_devices=False)
