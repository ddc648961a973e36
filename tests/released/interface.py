"""What programs and shell scripts can name, as text that is compared with that of a release.

Python is read by griffe, which imports nothing: torch and the frameworks need not be installed.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import click
import griffe

from localsgd.cli.commands import localsgd

ROOT = Path(__file__).parents[2]

# The modules that programs import from. Where names follow, the rest is for localsgd's own use.
MODULES = {
    "localsgd": "",
    "localsgd.arrays": "Arena Buffers Derived Subset Variance WeightedMean balanced strided",
    "localsgd.averagers": "Companion GroupSize MovesAverager Round weights_of_all",
    "localsgd.checkpoint": "CheckpointError Checkpoints Preempted",
    "localsgd.comm": "BFLOAT16 FLOAT16 NON_MEMBER Codec Communicator MismatchError NotFiniteError "
    "RankFailure RankSilent Request Topology Traffic codecs run_threads solo world",
    "localsgd.comm.contract": "Transport",
    "localsgd.comm.codecs": "BFLOAT16 Cast Codec E3M0 E5M2 FLOAT16 Int8 RandomK Sign TopK TwoBit",
    "localsgd.frameworks": "",
    "localsgd.frameworks.accelerate": "LocalSGDAccelerator",
    "localsgd.frameworks.lightning": "LocalSGDStrategy",
    "localsgd.frameworks.transformers": "",
    "localsgd.gossip": "",
    "localsgd.jax": "",
    "localsgd.lr": "",
    "localsgd.methods": "FrontDoor Options periodic",
    "localsgd.optim": "",
    "localsgd.outer": "",
    "localsgd.resizing": "SavedStates",
    "localsgd.schedules": "DecidingSchedule Schedule",
    "localsgd.simulate": "",
    "localsgd.sites": "Bucket Folder Store open_store",
    "localsgd.store": "Keep",
    "localsgd.telemetry": "",
    "localsgd.torch": "",
    "localsgd.tuning": "Costs Setting Trainee choose",
}
# Class members by which the parts of localsgd work together: free to change.
INTERNAL = re.sub("#.*", "", (ROOT / "docs/internal_names.txt").read_text("utf-8")).split()
# Of those, what the manual tells users to write or to use in their own classes, by class.
EXTENDED = {
    "Companion": "ready words",
    "Optimizer": "checked",
    "OuterOptimizer": "begin_round scalar_step snapshot",
    "Transport": "check",
}


class _AllAttributes(griffe.Extension):
    """Adds the attributes that griffe misses, as in ``self.a, self.b = 1, 2``."""

    def on_class_members(self, *, node: Any, cls: griffe.Class, **rest: Any) -> None:
        for found in _targets(node):
            is_own = isinstance(found, ast.Attribute) and getattr(found.value, "id", "") == "self"
            if is_own and found.attr not in cls.members:
                cls.set_member(found.attr, griffe.Attribute(found.attr))


def _targets(node: ast.AST) -> Iterator[ast.AST]:
    """What the statements in a node assign to; much faster than walking all expressions."""
    for field in ("body", "orelse", "handlers", "finalbody"):
        for statement in getattr(node, field, ()):
            yield from _targets(statement)
    for target in [*getattr(node, "targets", ()), *filter(None, [getattr(node, "target", None)])]:
        yield from ast.walk(target)


def stubs(internal: Collection[str] = ()) -> dict[str, str]:
    """The public modules as Python without bodies, types and ``self``: a line for every name.

    Args:
        internal: class members to leave out, unless they are in ``EXTENDED``.
    """
    extensions = griffe.load_extensions("unpack_typeddict", _AllAttributes)
    package: Any = griffe.load(
        "localsgd", search_paths=[ROOT], extensions=extensions, try_relative_path=False
    )
    found = {}
    for name, chosen in MODULES.items():
        try:
            module = package[name.partition(".")[2]] if "." in name else package
        except KeyError:
            continue
        public = [key for key, member in module.members.items() if member.is_public]
        names = [key for key in chosen.split() or module.exports or public if key in module.members]
        members = {key: module.members[key] for key in sorted(names)}
        lines = [line for key, member in members.items() for line in _lines(key, member, internal)]
        found[name] = "\n".join([*lines, ""])
    return found


def entries(stub: str) -> dict[str, str]:
    """The text of every class, function and constant of a stub, by name."""
    texts = re.findall(r"^\S.*\n(?: .*\n)*", stub, re.M)
    return {re.sub(r"^(class|def) |\W[\s\S]*", "", text): text for text in texts}


def not_in(stub: str, other: str) -> str:
    """The entries of a stub with a line that the same entry of the other one lacks."""
    theirs = entries(other)
    return "".join(
        text
        for name, text in entries(stub).items()
        if not {*text.splitlines()} <= {*theirs.get(name, "").splitlines()}
    )


def options() -> dict[str, str]:
    """What ``localsgd`` takes: an entry for every spelling of an option, choice and argument."""
    found = {}
    for command, group in {"": localsgd, **localsgd.commands}.items():
        arguments = [param for param in group.params if isinstance(param, click.Argument)]
        for param in group.params:
            about = param.to_info_dict()
            takes = "flag" if about.get("is_flag") else about["type"]["name"]
            takes = takes.removesuffix(" range") + {1: "", -1: "..."}.get(param.nargs, " together")
            if param.required:
                takes += ", required"
            elif about["default"] is not None and about["default"] is not False:
                takes += f", default {about['default']}"
            names = [*param.opts, *param.secondary_opts]
            if param in arguments:
                names = [f"argument {arguments.index(param) + 1}"]
            for name in names:
                found[f"{command} {name}".strip()] = takes
                for choice in about["type"].get("choices", ()):
                    found[f"{command} {name} {choice}"] = "choice"
    return found


def _lines(name: str, found: Any, internal: Collection[str]) -> Iterator[str]:
    found = found.final_target if found.is_alias else found
    if found.is_module and name in found.members and not found.members[name].is_alias:
        found = found.members[name]  # a function in a file of its name
    if found.is_class:
        yield f"class {name}:"
        yield f"    {_constructor(found)}"
        members = {key: member for key, member in found.all_members.items() if key[0] != "_"}
        left_out = set(internal).difference(EXTENDED.get(name, "").split())
        for key in sorted(members.keys() - left_out):
            yield from (f"    {line}" for line in _lines(key, members[key], internal))
    elif found.is_function:
        yield _signature(name, found)
    else:
        yield f"{name} = ..."


def _constructor(found: Any) -> str:
    """That of a class, with names and defaults of its bases' where it passes arguments on."""
    inits = [base.members.get("__init__") for base in (found, *found.mro())]
    passing_on = ["self", "args", "kwargs"]
    inits = [init for init in inits if init and [p.name for p in init.parameters] != passing_on]
    if not inits:
        return "..."
    for parameter in inits[0].parameters:
        for base in inits[1:]:
            if parameter.default == "..." and parameter.name in base.parameters:
                parameter.default = base.parameters[parameter.name].default
    return _signature("__init__", inits[0])


def _signature(name: str, function: Any) -> str:
    """A function without types; named constants have their values."""
    for parameter in function.parameters:
        parameter.annotation, default = None, parameter.default
        if isinstance(default, griffe.ExprName) and default.canonical_path.startswith("localsgd."):
            constant = function.modules_collection[default.canonical_path]
            parameter.default = constant.value if constant.is_attribute else default
    return f"def {function.signature(name=name, return_type=False)}: ..."
