"""``Feature``: what a part of localsgd patches in another library, and the private names it needs.

Each feature is declared with its code, and ``localsgd info --patches`` lists them all. An owner
is written as ``"module"`` or ``"module:Class"``. It is imported only when its feature is checked.
"""

from __future__ import annotations

import inspect
import os
import platform
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field
from functools import cache, partial, reduce, wraps
from importlib import import_module
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any, Literal, NamedTuple

from .log import log

Function = Callable[..., Any]
# Names by their owner.
Names = Mapping[str, Sequence[str]]

# Those of all modules that have been imported, by name.
FEATURES: dict[str, Feature] = {}
REMEDY = "upgrade localsgd, or install an earlier version of that library"


class UnsupportedVersionError(NotImplementedError, ValueError):
    """A library lacks a name without which training would be wrong; also a RuntimeError."""


class Name(NamedTuple):
    """A name in another library, and the field of ``Feature`` that explains its kind."""

    kind: Literal["patches", "needs", "attributes", "parameters"]
    owner: str
    name: str

    @property
    def library(self) -> str:
        return self.module.partition(".")[0]

    @property
    def module(self) -> str:
        return self.owner.partition(":")[0]

    def exists(self) -> bool:
        try:
            owner = resolve(self.owner)
        except (ImportError, AttributeError):
            return False
        if self.kind == "attributes":
            # Another library may have put a subclass in the owner's place.
            modules = [kind.__module__ for kind in getattr(owner, "__mro__", ())]
            sources = [*filter(None, map(_names_in_module, modules or [self.module]))]
            return not sources or any(self.name in names for names in sources)
        if self.kind == "parameters":
            return _accepts(owner, self.name)
        return hasattr(owner, self.name)


@dataclass(eq=False)
class Feature:
    """Patches that only work together, and the other names on which they rely.

    Attributes:
        lost: what happens without the feature, as a clause.
        is_required: whether a program is then refused. Otherwise it runs, with one warning.
        overrides: what the feature's code replaces for one object or one block, or through a hook.
        needs: the private members that it uses.
        attributes: names that only objects have. The code of the owner's module must use them.
        parameters: those that it reads or passes by name, by function.
        decorator: is applied to each replacement.
        problem: what the last check has found; empty if nothing was missing.
    """

    name: str
    _: KW_ONLY
    lost: str
    is_required: bool = False
    overrides: Names = field(default_factory=dict)
    needs: Names = field(default_factory=dict)
    attributes: Names = field(default_factory=dict)
    parameters: Names = field(default_factory=dict)
    decorator: Callable[[Function], Function] | None = None

    def __post_init__(self) -> None:
        self.problem = ""
        self._replacements: dict[Name, Function] = {}
        self._is_installed = False
        self._has_warned = False
        FEATURES[self.name] = self

    def patch[Replacement: Function](
        self, owner: str, *names: str
    ) -> Callable[[Replacement], Replacement]:
        """Declares a function that gets ``install``'s context, the original, and its arguments."""

        def declare(replacement: Replacement) -> Replacement:
            for name in names:
                self._replacements[Name("patches", owner, name)] = replacement
            return replacement

        return declare

    def names(self) -> list[Name]:
        return [
            *self._replacements,
            *(Name("patches", *pair) for pair in _pairs(self.overrides)),
            *(Name("needs", *pair) for pair in _pairs(self.needs)),
            *(Name("attributes", *pair) for pair in _pairs(self.attributes)),
            *(Name("parameters", *pair) for pair in _pairs(self.parameters)),
        ]

    def check(self) -> bool:
        """Returns whether all names exist, and updates ``problem``."""
        missing = next((name for name in self.names() if not name.exists()), None)
        self.problem = ""
        if missing is not None:
            owner = missing.owner.rpartition(":")[2]
            self.problem = f"in {with_version(missing.library)}, {owner} lacks {missing.name}"
        return missing is None

    def install(self, *context: object) -> bool:
        """Applies all patches once, or none if a name is missing; returns whether they apply.

        It does not react to a missing name, since the program may never use the feature.
        """
        if not self.check():
            return False
        if not self._is_installed:
            self._is_installed = True
            for name, function in self._replacements.items():
                bound = partial(function, *context) if context else function
                _replace(name, bound if self.decorator is None else self.decorator(bound))
        return True

    def use(self, *context: object) -> bool:
        """As ``install``, for a program that needs the feature now, so it also reacts."""
        self.install(*context)
        return self.react(self.problem)

    def react(self, problem: str, warn: Callable[[str], None] = log.warning) -> bool:
        """Returns whether the feature works, given the problem of this rank or of another one.

        Raises:
            UnsupportedVersionError: if it does not, and is required.
        """
        if not problem:
            return True
        message = f"{self.lost}, since {problem}: {REMEDY}"
        if self.is_required:
            raise UnsupportedVersionError(message)
        if not self._has_warned:
            self._has_warned = True
            warn(message)
        return False


def has(owner: str, name: str) -> bool:
    """For a declaration that differs between the versions of a library."""
    return Name("needs", owner, name).exists()


def resolve(owner: str) -> Any:
    module, _, path = owner.partition(":")
    return reduce(getattr, filter(None, path.split(".")), import_module(module))


def with_version(library: str) -> str:
    """Such as "torch 2.13.0"; for a module of the standard library, Python's version."""
    if library in sys.stdlib_module_names:
        return f"Python {platform.python_version()}"
    return f"{library} {getattr(sys.modules.get(library), '__version__', '')}".strip()


def around(original: Function, replacement: Function) -> Function:
    """A function that looks like ``original``, and calls ``replacement(original, …)``."""

    @wraps(original)
    def call(*arguments: Any, **named: Any) -> Any:
        return replacement(original, *arguments, **named)

    return call


@contextmanager
def patched(given: Any, **values: Any) -> Iterator[None]:
    """Gives an object, a class or a module other attributes for the duration of a block."""
    # Reading a method from its class may unwrap it.
    read = inspect.getattr_static if isinstance(given, type) else getattr
    before = {name: read(given, name) for name in values}
    inherited = values.keys() - vars(given).keys()
    for name, value in values.items():
        setattr(given, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(given, name, value)
            if name in inherited and name in vars(given):
                delattr(given, name)


def extend(given: Any, hooks: type) -> None:
    """Puts a class in front of an object's own, as if its class had been derived from both."""
    kind = type(given)
    # Frameworks show the name of the class, for example in model cards.
    given.__class__ = type(kind.__name__, (hooks, kind), {"__module__": kind.__module__})


def _replace(name: Name, replacement: Function) -> None:
    owner = resolve(name.owner)
    function = around(getattr(owner, name.name), replacement)
    is_static = isinstance(inspect.getattr_static(owner, name.name, None), staticmethod)
    setattr(owner, name.name, staticmethod(function) if is_static else function)


def _pairs(names: Names) -> list[tuple[str, str]]:
    return [(owner, name) for owner, of_owner in names.items() for name in of_owner]


def _accepts(function: Function, name: str) -> bool:
    """Another library's patch may hide the parameters behind ``**kwargs``."""
    parameters = inspect.signature(function).parameters.values()
    return any(each.name == name or each.kind is each.VAR_KEYWORD for each in parameters)


@cache
def _names_in_module(name: str) -> frozenset[str] | None:
    """None if it has no source, as in a bundled program. An import hook may hide its loader."""
    path = getattr(sys.modules.get(name), "__file__", None) or ""
    if not (path.endswith(".py") and os.path.isfile(path)):
        return None
    code = SourceFileLoader(name, path).get_code(name)
    return None if code is None else frozenset(_names_in(code))


def _names_in(code: CodeType) -> Iterator[str]:
    """Includes strings, which ``setattr`` may get."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)
        elif isinstance(constant, str) and constant.isidentifier():
            yield constant
