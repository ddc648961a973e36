"""Opens states that commit 4fa9198 saved after parameters were frozen during training.

That release kept the arrays of all parameters with which training had begun, and did not record
which these were. Compression then used them for the wrong parameters, so that hosts differed after
a round, and asynchronous training continued to move the frozen ones.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from localsgd.comm.support.log import log
from localsgd.core.rule import Rule
from localsgd.store import ANEW
from localsgd.torch.selecting import Params, params_in, trained_params


def may_include_frozen(state: object, params: Params) -> bool:
    """Whether a state has arrays of unknown parameters, while some parameters are frozen."""
    if not isinstance(state, Mapping) or state.get("order") or not _lengths(state, 0):
        return False
    return len(trained_params(params)) < len(params_in(params))


def leave_out_frozen(rule: Rule, params: Params) -> None:
    """Discards loaded arrays that include frozen parameters. Collective if there may be any.

    Compression then starts from the workers' mean. Asynchronous training continues without outer
    momentum, as it does after any freeze.
    """
    if rule.begun or not rule.step:
        return
    state, comm = rule.state_dict(), rule.comm
    if not may_include_frozen(state, params):
        return
    ranks = comm.collect(_lengths(state, comm.rank), label="the lengths of saved arrays")
    # The ranks of each host have all values of compression together.
    parts = comm.topology.hosts[0] if "compression" in state else range(comm.size)
    saved = sum({key: it for rank in parts for key, it in ranks[rank].items()}.values())
    trained, everything = (
        sum(tensor.numel() for tensor in {*select(params).values()})
        for select in (trained_params, params_in)
    )
    if not trained < saved <= everything:
        return
    if "compression" in state:
        state["compression"], lost = ANEW, "what compression had not sent"
    else:
        own = state["decoupled"]
        state["decoupled"] = {**own, "numbers": [0] * len(own["seen"]), "owned": None}
        lost = "outer momentum"
    rule.load_state_dict(state)
    if comm.rank == 0:
        log.warning(
            f"training continues without {lost}: an earlier release saved it after parameters "
            "were frozen, and did not record to which it belongs"
        )


def _lengths(state: Mapping[str, Any], rank: int) -> dict[str, int]:
    """The number of parameters in each part of a state: a rank's share, or a fragment."""
    if isinstance(compression := state.get("compression"), list):
        return {str(rank): sum(len(of["agreed"]) for of in compression)}
    if not isinstance(own := state.get("decoupled"), Mapping) or own["owned"] is None:
        return {}
    # A rank that owns no fragment must still take part in the collective.
    anchors = {key: [of["anchor"] for of in it["arrays"]] for key, it in own["owned"].items()}
    return {"": 0, **{key: sum(map(len, arrays)) for key, arrays in anchors.items()}}
