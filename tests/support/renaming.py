"""Renames a member throughout an imported library, as its next release might."""

import gc
import inspect
import marshal
from importlib.machinery import SourceFileLoader
from types import CodeType, FunctionType

from localsgd.comm.support import patches


def renamed(code, name):
    def changed(value):
        if isinstance(value, CodeType):
            return renamed(value, name)
        if isinstance(value, tuple):
            return tuple(map(changed, value))
        return f"{name}_2" if isinstance(value, str) and value == name else value

    if name.encode() not in marshal.dumps(code):
        return code
    return code.replace(co_names=changed(code.co_names), co_consts=changed(code.co_consts))


def hide(monkeypatch, kind, owner, name):
    """Takes a declared name from its owner; the library itself may then fail."""
    if kind == "attributes":
        get_code = SourceFileLoader.get_code

        def get_renamed_code(loader, module):
            code = get_code(loader, module)
            return code if module.startswith("localsgd") else renamed(code, name)

        monkeypatch.setattr(SourceFileLoader, "get_code", get_renamed_code)
        monkeypatch.setattr(patches, "_names_in_module", patches._names_in_module.__wrapped__)
        return
    target = patches.resolve(owner)
    if kind == "parameters":
        signature = inspect.signature(target)
        others = [each for each in signature.parameters.values() if each.name != name]
        monkeypatch.setattr(target, "__signature__", signature.replace(parameters=others), False)
        return
    for holder in getattr(target, "__mro__", (target, *type(target).__mro__)):
        if name in vars(holder):
            monkeypatch.delattr(holder, name)


def rename(monkeypatch, library, name):
    """Renames it in all of the library's modules, classes and functions, which keep working."""
    hide(monkeypatch, "attributes", "", name)
    gc.unfreeze()
    for each in gc.get_objects():
        if type(each) is FunctionType:
            if each.__globals__.get("__name__", "").startswith(library):
                each.__code__ = renamed(each.__code__, name)
        elif issubclass(type(each), (type, type(gc))) and name in vars(each):
            home = each.__module__ if isinstance(each, type) else each.__name__
            if home.startswith(library) and not _is_immutable(each):
                setattr(each, f"{name}_2", vars(each)[name])
                delattr(each, name)


def _is_immutable(owner):
    return isinstance(owner, type) and owner.__flags__ & 1 << 8
