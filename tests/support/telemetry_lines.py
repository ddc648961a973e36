"""Files of telemetry whose lines are written by hand."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any


def written(folder: Path, ranks: Sequence[Sequence[Mapping[str, Any]]], **fields: Any) -> None:
    """Files of ranks that begin at second 10 of their own clocks, which rank 0's is 5 behind.

    ``fields`` replace those of their first lines. Another call for the folder appends a job.
    """
    folder.mkdir(parents=True, exist_ok=True)
    for rank, entries in enumerate(ranks):
        header = {
            "kind": "run",
            "rank": rank,
            "size": len(ranks),
            "host": rank,
            "name": f"n{rank}",
            "begin_s": 10.0,
            "averager": "every<8>",
            "offset_s": -5.0,
            "origin_s": 5.0,
            "origin_unix_s": 100.0,
            **fields,
        }
        text = "".join(json.dumps(entry) + "\n" for entry in (header, *entries))
        with (folder / f"rank-{rank}.jsonl").open("a") as file:
            file.write(text)


def held(step: int, begin_s: float, end_s: float, **others: float | str) -> dict[str, Any]:
    usual = {"kind": "round", "step": step, "workers": 2, "begin_s": begin_s, "end_s": end_s}
    counts = {"sent": 100, "received": 100, "host_read": 30, "host_written": 20}
    return {**usual, "comm_s": end_s - begin_s, "waited_s": 0.0, **counts, **others}


def logged(step: int, at_s: float, loss: float | None) -> dict[str, Any]:
    return {"kind": "step", "step": step, "at_s": at_s, "loss": loss, "sent": 7, "host_bytes": 1}
