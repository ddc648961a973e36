"""The options of several commands, and commands that report wrong usage in one line."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from localsgd.cli.messages import Misused
from localsgd.comm.topology import MOST_RANKS
from localsgd.simulate.amounts import count, seconds


class Commands(click.Group):
    """Commands that report a path that is too long in one line, wherever they first use it."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except OSError as error:
            if error.errno != errno.ENAMETOOLONG:
                raise
            raise Misused(f"{str(error.filename)[:80]}…: {error.strerror}") from None


class OneLine(click.Command):
    """A command that reports wrong usage in one line."""

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        try:
            return super().make_context(info_name, args, parent, **extra)
        except click.UsageError as error:
            words = error.format_message().rstrip(".")
            raise Misused(f"{words}; see: localsgd {info_name} --help") from None


class FirstWord(OneLine):
    """A command whose first argument is a path, followed by options."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        first = self.params[0]
        if args and not args[0].startswith("-"):
            args = [first.opts[0], *args]
        elif not {"-h", "--help"} & {*args}:
            raise click.UsageError(
                f"name a path first, as in: localsgd {ctx.info_name} runs/a train.py"
            )
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [str(self.params[0].name).upper(), *super().collect_usage_pieces(ctx)]


class ScriptLast(OneLine):
    """A command whose options come before a script; everything after that belongs to the script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        # If the script comes first, options after it can only be this command's, which needs some.
        ctx.allow_interspersed_args = bool(args) and not args[0].startswith("-")
        return super().parse_args(ctx, args)


class Amount(click.ParamType):  # type: ignore[type-arg]
    """A number with a unit."""

    name = "float"

    def __init__(self, parse: Callable[[str], float]) -> None:
        self._parse = parse

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        with suppress(ValueError):
            return float(value)
        try:
            return self._parse(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


COUNT, SECONDS = Amount(count), Amount(seconds)


class _HomePath(click.Path):
    """A path that may begin with ``~``, which shells do not expand in ``--telemetry=~/runs``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(os.path.expanduser(value), param, ctx)


FILE = _HomePath(dir_okay=False, path_type=Path)
FOLDER = _HomePath(file_okay=False, path_type=Path)


def ranks_option(default: str) -> click.Option:
    return click.Option(
        ["-n", "-np", "--ranks"],
        type=click.IntRange(1, MOST_RANKS),
        help=f"Number of workers. Default: {default}.",
    )


HOSTS = [
    click.Option(["--hosts"], help="Hosts and workers on each, e.g. a:2,b:2. Default: this host."),
    click.Option(["--hostfile"], type=FILE, help="File with a line for each host: node1 slots=4."),
    click.Option(["--ports"], help="TCP ports to use, e.g. 50000-50099. Default: any."),
]
# Where a job runs.
PLACEMENT = [
    *HOSTS,
    click.Option(["--no-check"], is_flag=True, help="Do not test and choose the hosts' network."),
    click.Option(["--layout"], help="Pretend that workers are on several hosts, e.g. 2+1."),
    click.Option(["--tag-output"], is_flag=True, help="Prefix every line of output with its rank."),
]
PROGRAM = [
    click.Option(
        ["-m", "--module"], is_flag=True, help="Run COMMAND as a Python module, like python -m."
    ),
    click.Argument(["command"], nargs=-1, type=click.UNPROCESSED),
]
# What else replaying has in common with running.
JOB = [
    click.Option(
        ["--timeout-s"],
        type=click.FloatRange(0, min_open=True),
        help="Stop the job after this many seconds.",
    ),
    click.Option(
        ["--telemetry"],
        type=FOLDER,
        help="Write JSON lines of every rank to this folder, for localsgd report.",
    ),
    click.Option(
        ["--timeline"], type=FILE, help="Write a timeline of all ranks, for ui.perfetto.dev."
    ),
    click.Option(
        ["--traceback", "tracebacks"],
        type=click.Choice(["short", "full"]),
        default="short",
        help="full also shows frames of localsgd.",
    ),
    *PROGRAM,
]
