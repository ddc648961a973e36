"""Each ``comm=`` takes a communicator of mpi4py."""

import numpy as np
import pytest

import localsgd
from localsgd import Arena, HierarchicalModelAverager, PeriodicModelAverager
from released import trainings

pytestmark = pytest.mark.mpi


@pytest.fixture
def mpi():
    from mpi4py import MPI

    return MPI


@pytest.fixture(params=["one host", "several hosts"])
def reversed_comm(request, mpi, monkeypatch):
    everyone = mpi.COMM_WORLD
    if request.param == "several hosts" and everyone.size > 1:
        monkeypatch.setenv("LOCALSGD_HOSTS", f"1+{everyone.size - 1}")
    comm = everyone.Split(0, -everyone.rank)
    yield comm
    comm.free()


def test_comm_world_is_the_default_group(mpi):
    assert PeriodicModelAverager(4, comm=mpi.COMM_WORLD).comm is localsgd.world()


def test_only_members_average_and_the_others_count_steps(mpi):
    everyone = mpi.COMM_WORLD
    comm = everyone.Split(0 if everyone.rank else mpi.UNDEFINED)
    w = np.full(2, 2.0 * everyone.rank)
    averager = PeriodicModelAverager(4, comm=comm)
    assert averager.average_parameters(w) == bool(comm) and averager.step == 1
    assert (w == (everyone.size if comm else 0)).all()
    comm.free()


def test_ranks_keep_their_order_and_messages_stay_apart(mpi, reversed_comm):
    comm = reversed_comm
    pending = comm.irecv(source=mpi.ANY_SOURCE, tag=mpi.ANY_TAG)
    params = Arena(np.full(50_000, float(mpi.COMM_WORLD.rank)), comm)
    params.flat += 2 * comm.rank
    averager = HierarchicalModelAverager({2: "host", 4: "world"}, comm=comm)
    averager.average_parameters(params)
    assert averager.comm is params.comm and params.comm.rank == comm.rank
    assert (params.flat == 2 * (comm.size - 1)).all()
    comm.send("the program's", (comm.rank + 1) % comm.size)
    assert pending.wait() == "the program's"


def test_free_closes_every_level_and_waits_for_no_other_rank(mpi, reversed_comm):
    everyone = mpi.COMM_WORLD
    averager = HierarchicalModelAverager({2: 1, 4: "world"}, comm=reversed_comm)
    if everyone.rank:
        everyone.recv(source=everyone.rank - 1)
    reversed_comm.Free()
    if everyone.rank + 1 < everyone.size:
        everyone.send(None, everyone.rank + 1)
    for group in averager.groups.values():
        with pytest.raises(ValueError, match="closed"):
            group.barrier()


def test_other_classes_take_it_too(mpi, tmp_path):
    comm = mpi.COMM_WORLD.Create_cart([mpi.COMM_WORLD.size])
    params = Arena(np.zeros(4), comm)
    made = [
        localsgd.GradientStage(comm=comm),
        localsgd.DiLoCo(localsgd.optim.SGD(params, lr=1), 4, comm=comm),
        localsgd.AutoSGD(localsgd.optim.SGD(params, lr=1), comm=comm),
    ]
    if comm.size == trainings.RANKS:
        made += [make(comm) for make in trainings.AVERAGERS.values()]
    assert all(each.comm is params.comm for each in made)
    assert localsgd.Workers.of(1, comm).ranks is params.comm
    assert len(localsgd.ShardSampler(6 * comm.size, 2, comm=comm, seed=0)) == 3
    folder = comm.bcast(tmp_path)
    with localsgd.Checkpoints(folder, {"params": params}, comm, when=localsgd.every(1)) as saves:
        saves.save(1)
        assert saves.load() == 1
    comm.Free()


@pytest.mark.mpi(min_size=2)
def test_two_models_never_mix_and_an_intercommunicator_names_its_remedy(mpi):
    everyone = mpi.COMM_WORLD
    fold = everyone.Split(everyone.rank % 2)
    with pytest.raises(ValueError, match=r"pass comm=params\.comm"):
        PeriodicModelAverager(4).average_parameters(Arena(np.zeros(1), fold))
    bridge = fold.Create_intercomm(0, everyone, 1 - everyone.rank % 2)
    with pytest.raises(TypeError, match=r"comm\.Merge\(\)"):
        PeriodicModelAverager(4, comm=bridge)
    assert PeriodicModelAverager(4, comm=bridge.Merge()).comm.size == everyone.size


def test_threads_cannot_use_it(mpi):
    with pytest.raises(ValueError, match="pass the comm that your function got"):
        localsgd.run_threads(2, lambda _: PeriodicModelAverager(4, comm=mpi.COMM_WORLD))
