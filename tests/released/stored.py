"""State dicts as readable JSON: arrays with dtype, shape and numbers.

A number has as many digits as it takes to read it back to the bit.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import ml_dtypes  # noqa: F401  Tells numpy what bfloat16 is.
import numpy as np

# An object with this key stands for an array, a tuple or a dict whose keys are not all texts.
_KIND = "$"


def write(path: Path, samples: Mapping[str, Any]) -> None:
    """Writes samples by name, one per line."""
    lines = [f"{json.dumps(name)}: {json.dumps(_packed(one))}" for name, one in samples.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def without_known(name: str, samples: Mapping[str, Any]) -> dict[str, Any]:
    """The samples that no release has in its file of this name."""
    known = [json.loads(path.read_text()) for path in Path(__file__).parent.glob(f"*/{name}")]
    return {
        key: one
        for key, one in samples.items()
        if all(each.get(key) != json.loads(json.dumps(_packed(one))) for each in known)
    }


def read(path: Path) -> dict[str, Any]:
    """Reads what ``write`` wrote, with the same types."""
    return {name: _unpacked(one) for name, one in json.loads(path.read_text()).items()}


def _packed(value: Any) -> Any:
    if type(value).__module__ == "torch":
        return {**_packed(value.detach().numpy()), "tensor": True}
    if isinstance(value, np.ndarray | np.generic):
        array = np.asarray(value)
        numbers = [json.loads(str(n)) if n.dtype.kind == "f" else n.item() for n in array.flat]
        assert np.array(numbers, array.dtype).tobytes() == array.tobytes()
        return {_KIND: array.dtype.name, "shape": list(array.shape), "values": numbers}
    if isinstance(value, tuple):
        return {_KIND: "tuple", "items": [_packed(entry) for entry in value]}
    if isinstance(value, list):
        return [_packed(entry) for entry in value]
    if isinstance(value, Mapping):
        if all(type(key) is str for key in value):
            return {key: _packed(entry) for key, entry in value.items()}
        return {_KIND: "dict", "items": [[key, _packed(entry)] for key, entry in value.items()]}
    assert value is None or type(value) in (bool, int, float, str), value
    return value


def _unpacked(value: Any) -> Any:
    if isinstance(value, list):
        return [_unpacked(entry) for entry in value]
    if not isinstance(value, dict):
        return value
    kind = value.get(_KIND)
    if kind is None:
        return {key: _unpacked(entry) for key, entry in value.items()}
    if kind == "tuple":
        return tuple(_unpacked(entry) for entry in value["items"])
    if kind == "dict":
        return {key: _unpacked(entry) for key, entry in value["items"]}
    array = np.array(value["values"], kind).reshape(value["shape"])
    if "tensor" not in value:
        return array
    import torch

    return torch.from_numpy(array)
