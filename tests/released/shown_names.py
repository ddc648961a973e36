"""Prints the imported library's names, members and arguments that the working folder's pages show.

A name counts as shown if it is a word in a page's code or in an example.
"""

import inspect
import os
import re
from importlib import import_module
from pathlib import Path


def shown_words():
    pages = "".join(map(Path.read_text, [Path("README.md"), *Path("docs").glob("*.md")]))
    code = re.findall(r"```.*?```|`[^`\n]+`", pages, re.DOTALL)
    code += map(Path.read_text, Path().glob("examples/*.py"))
    return set(re.findall(r"\w+", " ".join(code)))


def public_names(module):
    names = vars(module).items()
    defined = [name for name, value in names if inspect.getmodule(value) is module]
    return getattr(module, "__all__", defined)


def members_of(value):
    """Those of a class, with the attributes that it declares for its objects."""
    if not inspect.isclass(value):
        return []
    return [
        *dir(value),
        *(name for base in value.__mro__ for name in inspect.get_annotations(base)),
    ]


def print_with_arguments(path, value, words):
    print(path)
    function = value.__init__ if inspect.isclass(value) else value
    if inspect.isfunction(function):
        for name, parameter in inspect.signature(function).parameters.items():
            # A program cannot write the name of *args.
            if name in words and parameter.kind is not parameter.VAR_POSITIONAL:
                print(f"{path}({name}=)")


def main():
    # By default, importing ``localsgd.keras`` would need TensorFlow.
    os.environ["KERAS_BACKEND"] = "torch"
    words = shown_words()
    for package in re.findall(r"reference/(localsgd[\w.]*)\.md", Path("mkdocs.yml").read_text()):
        module = import_module(package)
        for name in words.intersection(public_names(module)):
            value = getattr(module, name)
            print_with_arguments(f"{package}.{name}", value, words)
            for member in words.intersection(members_of(value)):
                path = f"{package}.{name}.{member}"
                print_with_arguments(path, getattr(value, member, None), words)


if __name__ == "__main__":
    main()
