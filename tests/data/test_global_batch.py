"""A ``ShardSampler`` that resumes on another number of workers keeps its global batch."""

from contextlib import nullcontext
from itertools import chain

import pytest

from localsgd import Checkpoints, ShardSampler, every, run_threads

pytestmark = pytest.mark.main


def after_a_step(comm, state=None, batch_size=4, **options):
    """The state after one more step, this worker's batch in it, and the steps of an epoch."""
    sampler = ShardSampler(128, batch_size, seed=0, comm=comm, shuffle=False, **options)
    if state is not None:
        sampler.load_state_dict(state)
    batch = next(iter(sampler)).tolist()
    return sampler.state_dict(), batch, len(sampler)


def resumed(size, state, **options):
    states, batches, lengths = zip(
        *run_threads(size, lambda comm: after_a_step(comm, state, **options)), strict=True
    )
    return states[0], batches, lengths[0]


@pytest.mark.parametrize("by_speed", [False, True])
def test_each_step_has_the_samples_of_an_uninterrupted_job(by_speed, caplog):
    state = None
    for step, sizes in enumerate([[4] * 4, [8, 8], [6, 5, 5], [6, 5, 5], [2] * 8, [16], [4] * 4]):
        caplog.clear()
        state, batches, length = resumed(len(sizes), state, by_speed=by_speed)
        assert [len(batch) for batch in batches] == sizes
        assert sorted(chain(*batches)) == list(range(16 * step, 16 * step + 16))
        assert length == 8
        assert caplog.text.count(f"workers gets {sizes[-1]} ") == (len(sizes) != 4)


@pytest.mark.parametrize(
    ("options", "size"),
    [
        ({"batch_size": 6}, 6),
        ({"keep_global_batch": False}, 4),
        ({"by_speed": True, "largest": 5}, 4),
    ],
)
def test_the_program_may_choose_another_global_batch(options, size):
    state, _, _ = resumed(4, None)
    _, batches, _ = resumed(2, state, **options)
    assert [len(batch) for batch in batches] == [size, size]


def test_each_worker_gets_a_sample_even_if_the_saved_batch_had_fewer():
    state, _, _ = resumed(2, None, batch_size=1)
    assert resumed(3, state, batch_size=1)[1] == ([2], [3], [4])


def test_batches_that_the_program_has_made_unequal_stay():
    (state, _, _), _ = run_threads(2, lambda comm: after_a_step(comm, None, 4 + comm.rank))
    assert [len(batch) for batch in resumed(3, state)[1]] == [4, 4, 4]


def test_a_checkpoint_without_the_number_of_workers_keeps_its_global_batch(tmp_path):
    def save(comm):
        state = after_a_step(comm)[0]
        for key in ("size", "first size", "global batch"):
            del state[key]

        class Earlier:
            state_dict = staticmethod(lambda: state)
            load_state_dict = print

        with Checkpoints(tmp_path, {"data": Earlier()}, comm, when=every(1)) as saves:
            saves.after(1)

    def load(comm):
        sampler = ShardSampler(128, 4, seed=0, comm=comm, shuffle=False)
        warns = nullcontext() if comm.rank else pytest.warns(UserWarning, match="saved by 4")
        with Checkpoints(tmp_path, {"data": sampler}, comm, when=every(1)) as saves, warns:
            saves.load()
        return sampler.batch_size

    run_threads(4, save)
    assert run_threads(2, load) == [8, 8]
