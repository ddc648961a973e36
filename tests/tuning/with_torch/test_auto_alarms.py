"""An alarm needs harm: regular writes, pauses and zeros cause none, and real faults still do."""

import copy
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn import functional

from localsgd import run_threads
from localsgd.torch import AutoSGD
from localsgd.torch.tuning.causes import Causes

ROUNDS = {"period": 4, "bits": 2, "delay": 1, "direct": True, "short_flush": True}
SETTING = {**ROUNDS, "outer_momentum": 0.5, "beta1": 0.5}
START = torch.randn(16, 16, generator=torch.Generator().manual_seed(0)) / 4


class Run:
    """Learns to repeat its input through noise. Each worker sees half of the inputs."""

    def __init__(self, comm, kind=torch.optim.Adam, setting=SETTING):
        self.model = nn.Linear(16, 16)
        self.model.load_state_dict({"weight": START, "bias": torch.zeros(16)})
        self.weight = self.model.weight
        inner = kind([{"params": [param]} for param in self.model.parameters()], lr=0.01)
        self.optimizer = AutoSGD(inner, model=self.model, comm=comm, settings={0: setting})
        self.rank = comm.rank

    def train(self, steps):
        for _ in range(steps):
            generator = torch.Generator().manual_seed(2 * self.optimizer.steps + self.rank)
            x, noise = torch.randn(2, 8, 16, generator=generator)
            x *= torch.arange(16) // 8 == self.rank
            self.optimizer.zero_grad()
            functional.mse_loss(self.model(x), x + 3 * noise).backward()
            self.optimizer.step()

    def resumed(self):
        run = Run(self.optimizer.comm)
        run.model.load_state_dict(self.model.state_dict())
        run.optimizer.load_state_dict(copy.deepcopy(self.optimizer.state_dict()))
        return run


def on_two_hosts(work, *arguments):
    return run_threads(2, work, *arguments, hosts="1+1")


def restarts_in(work, *arguments):
    with patch.object(Causes, "find", autospec=True, side_effect=Causes.find) as find:
        on_two_hosts(work, *arguments)
    return find.call_count / 2


@pytest.mark.parametrize(
    ("write", "interval", "restarts"),
    [
        # Nothing shows that the first write is a regular one.
        pytest.param(functional.normalize, 7, 1, id="normalized often"),
        pytest.param(functional.normalize, 19, 1, id="normalized periodically"),
        pytest.param(lambda weight: weight.clamp(min=0), 15, 1, id="kept positive"),
        pytest.param(lambda weight: weight.clamp(-0.3, 0.3), 15, 0, id="clamped"),
        pytest.param(lambda weight: START, 19, 4, id="rolled back"),
        pytest.param(lambda weight: -weight, 7, 4, id="replaced often"),
    ],
)
def test_of_four_regular_writes_only_harmful_ones_restart_the_rounds(write, interval, restarts):
    def work(comm):
        run = Run(comm)
        for _ in range(4):
            run.train(interval)
            run.weight.data.copy_(write(run.weight.data))
        run.train(6)

    assert restarts_in(work) == restarts


@pytest.mark.main
@pytest.mark.parametrize("value", [1.0, 9.0, -1.0], ids=["shrunk", "grown", "negated"])
def test_outer_momentum_repeats_no_large_write_to_a_few_values(value):
    def work(comm):
        run = Run(comm)
        run.weight.data[:, :2] = 5
        run.train(20)
        run.weight.data[:, :2] = value
        run.train(20)
        return (run.weight[:, :2] - value).abs().max().item()

    # 20 steps of about 0.01, which the momentum doubles.
    assert max(on_two_hosts(work)) < 0.4


def test_a_large_rollback_of_a_few_rows_restarts_the_rounds(caplog):
    def work(comm):
        table = nn.Embedding.from_pretrained(START - 5, freeze=False)

        def rows(step):
            if step == 150:
                table.weight.data[:4] = START[:4] - 5
            return torch.arange(16)

        train_table(comm, table, rows, 160)

    on_two_hosts(work)
    assert "after step 154, rounds start again" in caplog.text


def test_rounds_that_are_undone_only_after_they_have_long_held_are_noticed():
    def work(comm):
        run = Run(comm)
        run.train(4 * 21)
        kept = run.weight.detach().clone()
        inner = run.optimizer.optim
        inner.register_step_pre_hook(lambda *_: (run.weight.data.copy_(kept), None)[1])
        inner.register_step_post_hook(lambda *_: kept.copy_(run.weight.data))
        run.train(4 * 16)
        return run.optimizer.setting.period

    assert on_two_hosts(work) == [None, None]


@pytest.mark.main
def test_a_rollback_among_regular_writes_is_noticed():
    def work(comm, rollback):
        run = Run(comm)
        for cycle in range(10):
            weight = START if cycle == rollback else run.weight.data
            run.weight.data.copy_(functional.normalize(weight))
            run.train(7)

    assert restarts_in(work, 9) == restarts_in(work, None) + 1


@pytest.mark.parametrize("saved_after", [30, 41])
def test_a_resumed_job_remembers_regular_writes_and_pauses(saved_after):
    def work(comm, resumes):
        run = Run(comm)
        for step in range(1, 55):
            run.optimizer.param_groups[1]["lr"] = 0.01 * (step % 8 == 6)
            run.train(1)
            if step % 15 == 0:
                run.weight.data.copy_(functional.normalize(run.weight.data))
            if resumes and step == saved_after:
                run = run.resumed()
        return run.weight.tolist()

    assert on_two_hosts(work, True) == on_two_hosts(work, False)


def train_table(comm, table, draw_rows, steps):
    inner = torch.optim.Adam(table.parameters(), 0.01)
    optimizer = AutoSGD(inner, model=table, comm=comm, settings={0: ROUNDS})
    for step in range(steps):
        optimizer.zero_grad()
        (table(draw_rows(step)) - 1).square().mean().backward()
        optimizer.step()
    return optimizer


def test_an_embedding_may_shorten_the_rows_that_it_reads(caplog):
    def work(comm):
        table = nn.Embedding.from_pretrained(4 * START.repeat(8, 1), freeze=False, max_norm=1.0)
        train_table(comm, table, lambda step: torch.tensor([step // 5 * 7 + comm.rank]), 40)

    assert restarts_in(work) == 0
    assert not caplog.text


def test_a_table_that_starts_at_zero_gets_the_rows_of_the_other_worker():
    def work(comm):
        table = nn.Embedding.from_pretrained(torch.zeros(4096, 1), freeze=False)
        train_table(comm, table, lambda step: torch.tensor([0, 1000 * (1 + comm.rank)]), 21)
        return table.weight[[1000, 2000]].min().item()

    # Each row gets 20 steps of 0.01 from one of two workers.
    assert min(on_two_hosts(work)) > 0.05


@pytest.mark.parametrize("steps", [8, 10], ids=["during a round", "between rounds"])
@pytest.mark.main
def test_flush_keeps_the_zeros_of_all_workers_and_not_those_of_one(steps):
    def work(comm):
        run = Run(comm)
        run.weight.data.tril_()
        run.weight.register_hook(torch.tril)
        run.train(steps)
        run.weight.data[15, 14 + comm.rank] = 0
        run.optimizer.flush()
        assert (run.weight == 0).sum() == 120
        return run.weight.tolist()

    first, second = on_two_hosts(work)
    assert first == second


@pytest.mark.main
def test_a_group_whose_rate_is_0_whenever_a_round_arrives_gets_the_results():
    def work(comm):
        run = Run(comm)
        for step in range(1, 30):
            run.optimizer.param_groups[0]["lr"] = 0.01 * (step % 2 == 0)
            run.train(1)
        # Only rounds move the weights of the other worker's inputs.
        assert (run.weight != START).all()

    assert restarts_in(work) == 0


def test_the_program_may_move_a_parameter_whose_rate_is_0():
    def work(comm):
        run = Run(comm)
        run.optimizer.param_groups[1]["lr"] = 0.0
        for _ in range(40):
            run.train(1)
            run.model.bias.data.lerp_(run.weight.data[0], 0.01)
        return run.optimizer.setting.period

    assert on_two_hosts(work) == [4, 4]


def test_an_optimizer_that_trains_at_a_rate_of_0_is_noticed(caplog):
    class IgnoresRate(torch.optim.SGD):
        def step(self):
            for group in self.param_groups:
                group["params"][0].data -= group["params"][0].grad / 10

    def work(comm):
        run = Run(comm, IgnoresRate)
        run.optimizer.param_groups[1]["lr"] = 0.0
        run.train(24)
        return run.optimizer.setting.period

    assert on_two_hosts(work) == [None, None]
    assert "have not reached parameter 'bias'" in caplog.text
