"""Optimizers whose groups and state are edited between steps, against torch.optim: random edits."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest
import torch

from localsgd import Arena, optim, solo

SHAPES: dict[str, tuple[int, ...]] = {"a": (2, 3), "b": (), "c": (4,), "d": (1, 2), "e": (3,)}
KINDS: list[tuple[Any, Any, dict[str, Any]]] = [
    (optim.SGD, torch.optim.SGD, {"momentum": 0.9, "dampening": 0.25}),
    (optim.SGD, torch.optim.SGD, {"momentum": 0.5, "nesterov": True, "weight_decay": 0.1}),
    (optim.Adam, torch.optim.Adam, {"weight_decay": 0.1}),
    (optim.AdamW, torch.optim.AdamW, {"amsgrad": True}),
    (optim.Adagrad, torch.optim.Adagrad, {"lr_decay": 0.1, "initial_accumulator_value": 0.5}),
    (optim.RMSprop, torch.optim.RMSprop, {"centered": True, "momentum": 0.5}),
]


class Pair:
    """An optimizer of ours and one of torch with the same parameters, edited alike.

    Attributes:
        done: what was done to them, for the message of a failure.
    """

    def __init__(self, seed: int) -> None:
        self.random, self.numbers = random.Random(seed), np.random.default_rng(seed)
        self.done: list[str] = []
        kind, reference, options = self.random.choice(KINDS)
        start = {name: self.numbers.normal(size=shape) for name, shape in SHAPES.items()}
        self.arena = Arena(start, solo())
        self.params = {name: torch.nn.Parameter(torch.tensor(start[name])) for name in SHAPES}
        names = self.random.sample(list(SHAPES), len(SHAPES))
        cut = self.random.randint(1, 4)
        groups = [(names[:cut], 0.1), (names[cut:], 0.02)]
        self.ours = kind([self.group(*group) for group in groups], lr=1.0, **options)
        theirs = [{"params": [self.params[n] for n in part], "lr": lr} for part, lr in groups]
        self.theirs = reference(theirs, lr=1.0, **options)

    def group(self, names: list[str], lr: float) -> dict[str, Any]:
        return {"params": self.arena.subset(names), "lr": lr}

    def set_params(self, lists: list[list[str]]) -> None:
        """Lets the groups train these parameters."""
        for names, mine, theirs in zip(
            lists, self.ours.param_groups, self.theirs.param_groups, strict=True
        ):
            mine["params"] = names
            theirs["params"] = [self.params[name] for name in names]

    def edit(self) -> None:
        edits = [self.deal, self.deal, self.swap, self.drop, self.forget, self.set_lr, self.zero]
        edit = self.random.choice([*edits, self.save])
        edit()
        lists = [group["params"] for group in self.ours.param_groups]
        self.done.append(f"{edit.__name__} {lists}")

    def deal(self) -> None:
        """Freezes some parameters, and gives the others to the groups in any order."""
        names = self.random.sample(list(SHAPES), self.random.randint(1, len(SHAPES)))
        lists: list[list[str]] = [[] for _ in self.ours.param_groups]
        for name in names:
            self.random.choice(lists).append(name)
        self.set_params(lists)

    def swap(self) -> None:
        self.ours.param_groups.reverse()
        self.theirs.param_groups.reverse()

    def drop(self) -> None:
        if len(self.ours.param_groups) > 1:
            del self.ours.param_groups[0]
            del self.theirs.param_groups[0]

    def forget(self) -> None:
        """Deletes the state of one parameter or of all."""
        names = [self.random.choice(list(SHAPES))] if self.random.random() < 0.5 else list(SHAPES)
        for name in names:
            self.ours.state.pop(name, None)
            state = self.theirs.state.pop(self.params[name], None)
            if state is not None and isinstance(self.theirs, torch.optim.Adagrad):
                # The only one that makes its state when it is made itself.
                fresh = {"step": torch.tensor(0.0), "sum": torch.full_like(state["sum"], 0.5)}
                self.theirs.state[self.params[name]] = fresh

    def zero(self) -> None:
        """Replaces the arrays of one parameter's state by zeros, or its number of steps."""
        name = self.random.choice(list(SHAPES))
        state, steps = self.ours.state.get(name, {}), self.random.random() < 0.5
        for key in [key for key in state if (key == "step") == steps]:
            state[key] = np.zeros_like(state[key])
            self.theirs.state[self.params[name]][key].zero_()

    def set_lr(self) -> None:
        for group in (self.ours.param_groups[0], self.theirs.param_groups[0]):
            group["lr"], group["weight_decay"] = 0.05, 0.2

    def save(self) -> None:
        """Goes on with a new optimizer that takes over the state dict, and is edited first."""
        saved = self.ours.state_dict()
        made = type(self.ours)(self.arena, lr=1.0)
        made.param_groups = [{"params": list(g["params"])} for g in self.ours.param_groups]
        made.load_state_dict(saved)
        self.ours = made

    def step(self) -> None:
        for name, shape in SHAPES.items():
            gradient = self.numbers.normal(size=shape)
            self.arena.grad[name] += gradient
            self.params[name].grad = torch.tensor(gradient)
        self.ours.step()
        self.theirs.step()
        for name, param in self.params.items():
            np.testing.assert_allclose(
                self.arena[name], param.detach().numpy(), rtol=1e-9, atol=1e-12, err_msg=name
            )


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 300, 100))
def test_edits_between_steps_do_what_they_do_in_torch(first: int) -> None:
    for seed in range(first, first + 100):
        pair = Pair(seed)
        try:
            for _ in range(8):
                pair.step()
                pair.edit()
            pair.step()
        except Exception as error:
            raise AssertionError(f"seed {seed}, {pair.ours!r}: {pair.done}") from error
