"""What a user can do about a collective that slows down local steps, by the code that calls it."""

from __future__ import annotations

from types import FrameType

OF_STREAMS = (
    "accelerate reads the stream on rank 0, and sends each batch to the others. Set "
    "dispatch_batches=False: in the accelerator_config of TrainingArguments, or in an "
    "Accelerator's DataLoaderConfiguration. Each rank then reads the stream, and keeps its share"
)
# By the end of a module's name; for some only in one function.
_KNOWN = {
    "accelerate.data_loader": OF_STREAMS,
    "transformers.trainer._maybe_log_save_evaluate": "Set a larger logging_steps",
    "callbacks.timer": "Use max_steps instead of max_time, or Timer(interval='epoch')",
    "callbacks.model_checkpoint": (
        "Give ModelCheckpoint a large every_n_train_steps, and no train_time_interval"
    ),
    "logger_connector.result": "Log with sync_dist=False, or with on_step=False",
}
_OF_PROGRAMS = "Call it less often, such as every 50 steps"


def remedy_for(frame: FrameType) -> str:
    """The advice for a collective that this function calls."""
    module = frame.f_globals.get("__name__", "")
    names = module, f"{module}.{frame.f_code.co_name}"
    for end, remedy in _KNOWN.items():
        if any(name.endswith(end) for name in names):
            return remedy
    if "-packages" not in frame.f_code.co_filename:
        return _OF_PROGRAMS
    return (
        f"That is code of {module.partition('.')[0]}. If it has no option that turns this off, "
        "larger batches make the waits a smaller share of the time"
    )
