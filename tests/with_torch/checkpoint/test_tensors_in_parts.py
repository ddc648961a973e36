"""Dicts with tensors, the layouts of loaded tensors, and the last step of torch's models."""

from copy import deepcopy

import pytest
import torch
from torch import nn

from checkpoint.saving import names
from localsgd import NotFiniteError, solo
from localsgd.operations.checkpoint.export import read_model
from localsgd.torch import Checkpoints, LocalSGD, every

pytestmark = pytest.mark.main


def save(folder, parts):
    with Checkpoints(folder, parts, solo(), when=every(1)) as saves:
        saves.save(1)


def load(folder, parts, **options):
    with Checkpoints(folder, parts, solo(), when=every(1)) as saves:
        assert saves.load(**options) == 1


@pytest.mark.parametrize("start", ["none", "copy", "the model's own"])
def test_the_best_weights_load_as_tensors_and_leave_the_model_alone(tmp_path, start):
    model = nn.Linear(2, 1, dtype=torch.bfloat16)
    best = {"loss": torch.tensor(0.5), "weights": nn.Linear(2, 1).bfloat16().state_dict()}
    save(tmp_path, {"model": model, "best": best})
    new = nn.Linear(2, 1, dtype=torch.bfloat16)
    starts = {"none": None, "copy": deepcopy(new.state_dict()), "the model's own": new.state_dict()}
    loaded = {"loss": float("inf"), "weights": starts[start]}
    load(tmp_path, {"model": new, "best": loaded})
    torch.testing.assert_close((new.state_dict(), loaded), (model.state_dict(), best))
    if start == "copy":
        assert loaded["weights"] is starts[start]
    exported = read_model(tmp_path, ["best.weights"]).arrays
    assert exported["weight"].tolist() == best["weights"]["weight"].tolist()


@pytest.mark.parametrize("in_place", [True, False])
def test_the_tensors_of_a_dict_are_filled_in_place_unless_the_load_says_no(tmp_path, in_place):
    save(tmp_path, {"state": {"w": torch.ones(2, requires_grad=True)}})
    w = torch.zeros(2, requires_grad=True)
    state = {"w": w}
    load(tmp_path, {"state": state}, in_place=in_place)
    assert (state["w"].tolist(), state["w"] is w, w.sum().item()) == (
        [1, 1],
        in_place,
        2 * in_place,
    )


def test_one_tensor_for_two_saved_ones_is_refused_and_unchanged(tmp_path):
    save(tmp_path, {"state": {"w": torch.ones(2), "best": torch.full((2,), 2.0)}})
    w = torch.zeros(2)
    with pytest.raises(ValueError, match=r"share their memory.*w\.clone\(\)"):
        load(tmp_path, {"state": {"w": w, "best": w}})
    assert w.tolist() == [0, 0]


def test_an_object_gets_a_tensor_that_it_lacks_in_its_saved_layout(tmp_path):
    class Average(dict):
        def state_dict(self):
            return dict(self)

        def load_state_dict(self, state):
            self.update(state)

    saved = Average(values=torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last))
    save(tmp_path, {"average": saved})
    load(tmp_path, {"average": (loaded := Average())})
    torch.testing.assert_close(loaded, saved, check_stride=True)


def test_a_buffer_can_be_resized_after_a_save_and_a_load(tmp_path):
    model = nn.Module()
    model.register_buffer("range", torch.zeros(1))
    save(tmp_path, {"model": model})
    load(tmp_path, {"model": model})
    assert len(model.range.resize_(100)) == 100


def test_nan_in_a_trained_tensor_of_a_dict_is_not_saved(tmp_path):
    w = nn.Parameter(torch.zeros(2))
    optimizer = LocalSGD(torch.optim.SGD([w], lr=1.0), 64, comm=solo())
    (w * torch.nan).sum().backward()
    optimizer.step()
    with pytest.raises(NotFiniteError, match=r"parts\['state'\]\['w'\]"):
        save(tmp_path, {"state": {"w": w}})


ENDINGS = {
    "nothing": lambda model: None,
    "best weights": lambda model: model[1].load_state_dict(nn.Linear(2, 2).state_dict()),
    "assigned": lambda model: model[1].load_state_dict(nn.Linear(2, 2).state_dict(), assign=True),
    "merged adapter": lambda model: model[0].weight.data.add_(model[1].weight.data),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_the_end_saves_the_last_step_unless_its_weights_are_gone(tmp_path, ending):
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))
    optimizer = LocalSGD(torch.optim.SGD(model[1].parameters(), lr=0.1), 4, comm=solo())
    parts = {"model": model, "optimizer": optimizer}
    with Checkpoints(tmp_path, parts, solo(), when=every(100)) as saves:
        for step in (1, 2):
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            saves.after(step)
        optimizer.flush()
        ENDINGS[ending](model)
    assert names(tmp_path) == (["2"] if ending == "nothing" else [])


@pytest.mark.parametrize("dtype", [torch.int8, torch.float8_e4m3fn])
def test_the_end_does_not_save_an_adapter_that_is_merged_into_quantized_weights(tmp_path, dtype):
    model = nn.Linear(2, 2)
    model.base = nn.Parameter(torch.zeros(2, 2).to(dtype), requires_grad=False)
    with Checkpoints(tmp_path, {"model": model}, solo(), when=every(100)) as saves:
        saves.after(1)
        model.base.data = torch.ones(2, 2).to(dtype)
    assert names(tmp_path) == []


def test_a_dict_may_have_integers_that_torch_cannot_join(tmp_path):
    state = {"counts": torch.zeros(3, dtype=torch.int64), "ids": torch.ones(3, dtype=torch.uint16)}
    with Checkpoints(tmp_path, {"state": state}, solo(), when=every(100)) as saves:
        saves.after(1)
    assert names(tmp_path) == ["1"]


class Lookahead:
    def __init__(self, value):
        self.optim = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1)
        self.param_groups = self.optim.param_groups
        self.slow = torch.tensor([value])

    def state_dict(self):
        return {**self.optim.state_dict(), "slow": self.slow}

    def load_state_dict(self, state):
        self.optim.load_state_dict(state)
        self.slow.copy_(state["slow"])


def test_a_refused_load_leaves_a_wrapper_that_loads_in_place_as_it_was(tmp_path):
    save(tmp_path, {"optimizer": Lookahead(1.0), "head": nn.Linear(1, 2)})
    optimizer = Lookahead(2.0)
    with pytest.raises(RuntimeError, match="size mismatch"):
        load(tmp_path, {"optimizer": optimizer, "head": nn.Linear(1, 3)})
    assert optimizer.slow.item() == 2
