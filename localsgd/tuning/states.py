"""The states of a training, and the events that lead from one to another. Nothing here acts."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum


class State(Enum):
    """All ranks are in the same one. Checkpoints have the values."""

    SYNCHRONOUS = "synchronous"
    # A local setting holds, and its rounds begin before the next step changes the weights.
    GOING_LOCAL = "going local"
    LOCAL = "local"
    # All workers have NaN, so there is no model from which rounds could begin.
    PAUSED = "paused"
    # Synchronous for the rest of the training, since local steps would harm the program.
    FALLEN_BACK = "fallen back"


class Event(Enum):
    # A setting of this kind is wanted, or starts again after a failed round.
    GRADIENTS = "gradients"
    LOCAL_STEPS = "local steps"
    # A local setting is wanted that keeps the anchor and the outer momentum.
    CONTINUE = "continue"
    # The first step of a setting is about to change the weights.
    BEGIN = "begin"
    ALL_NAN = "all NaN"
    # The safeguards have found that rounds do not hold, or would not.
    HARM = "harm"


_UNLESS_FALLEN_BACK = {
    Event.GRADIENTS: State.SYNCHRONOUS,
    Event.LOCAL_STEPS: State.GOING_LOCAL,
    Event.ALL_NAN: State.PAUSED,
    Event.HARM: State.FALLEN_BACK,
}
# An event that is missing from a state's row cannot happen in that state.
TRANSITIONS: Mapping[State, Mapping[Event, State]] = {
    State.SYNCHRONOUS: {**_UNLESS_FALLEN_BACK, Event.BEGIN: State.SYNCHRONOUS},
    State.GOING_LOCAL: {**_UNLESS_FALLEN_BACK, Event.BEGIN: State.LOCAL},
    State.LOCAL: {**_UNLESS_FALLEN_BACK, Event.BEGIN: State.LOCAL, Event.CONTINUE: State.LOCAL},
    State.PAUSED: _UNLESS_FALLEN_BACK,
    State.FALLEN_BACK: dict.fromkeys(
        [Event.GRADIENTS, Event.BEGIN, Event.ALL_NAN, Event.HARM], State.FALLEN_BACK
    ),
}
