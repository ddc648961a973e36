"""The names under which a plain model's ``load_state_dict`` takes its tensors."""

from __future__ import annotations

import re

# What compiling, activation checkpointing and FSDP add to a path.
_WRAPPERS = re.compile(r"(?<![^.])(?:_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")


def plain_name(name: str) -> str:
    """The name of a tensor without the wrappers of torch that are around its module."""
    return _WRAPPERS.sub("", name)
