"""The names that a program has given its parameters, for messages."""

from __future__ import annotations

import re

from torch import Tensor
from torch.nn import Module

from localsgd.checks import instances_of
from localsgd.torch.selecting import Params, params_in

# How an optimizer's parameter is named by its group and its position there.
_POSITION = re.compile(r"'(\d+\.\d+)'")


def name_in_program(param: Tensor, model: Module | None = None) -> str:
    """A parameter's quoted name in this model, or else in the largest one; or its shape."""
    for name, own in () if model is None else model.named_parameters():
        if own is param:
            return repr(name)
    path = _path_of(param)
    return repr(path) if path else f"of shape {list(param.shape)}"


def use_program_names(error: Exception, params: Params) -> None:
    """Replaces positions in an error's message by the names in the program's modules."""
    if not error.args or not _POSITION.search(message := str(error.args[0])):
        return
    known = params_in(params)

    def named(match: re.Match[str]) -> str:
        path = _path_of(known[match[1]]) if match[1] in known else ""
        return repr(path) if path else match[0]

    error.args = _POSITION.sub(named, message), *error.args[1:]


def _path_of(param: Tensor) -> str:
    """Empty if no module has it."""
    # Parameters do not refer to their module, and the constructor of one may not have ended.
    modules = [module for module in instances_of(Module) if "_modules" in vars(module)]
    parents = {
        id(child): (module, key)
        for module in modules
        for key, child in (module._parameters | module._modules).items()
    }
    keys: list[str] = []
    part: object = param
    while id(part) in parents:
        part, key = parents.pop(id(part))
        keys.insert(0, key)
    return ".".join(keys)
