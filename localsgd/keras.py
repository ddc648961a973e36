"""Local SGD for Keras 3, as a callback of ``fit``."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import keras
import numpy as np

from localsgd.comm import world
from localsgd.comm.communicator import Array
from localsgd.comm.support.log import log
from localsgd.core.averager import ModelAverager
from localsgd.core.schedules import every
from localsgd.operations.checkpoint import Checkpoints

__all__ = ["LocalSGD"]

# Keras calls this method of a model after the last batch of an epoch or of a validation, and before
# any callback gets the logs. No method of a callback is sure to run at that time.
_RESULTS = "_get_metrics_result_or_logs"


class LocalSGD(keras.callbacks.Callback):
    """Averages the weights of all workers every ``period`` steps, and after each epoch.

        callback = LocalSGD(model, period=16, folder="checkpoints")
        model.fit(x, y, epochs=10, initial_epoch=callback.epoch, callbacks=[callback])

    Workers begin with the weights of rank 0, and must take equally many steps per epoch. At the end
    of an epoch, all callbacks see the averaged model and the workers' mean logs, in any order.

    Logs are weighted by samples, so each worker can validate on its share, although a metric such
    as AUC is then a mean of the shares' values. Give ``EarlyStopping`` and ``ReduceLROnPlateau`` to
    all workers, and ``ModelCheckpoint`` to rank 0; in the middle of an epoch, it would save one
    worker's weights.

    Optimizer state stays with each worker, except for the moving averages of ``use_ema``, which
    ``localsgd export`` then writes. A job resumes with its optimizer state unless the optimizer's
    settings have changed. The state of other callbacks is not saved.

    A ``Normalization`` gets the statistics to which rank 0 has adapted it. Statistics that are
    not weights, such as bin boundaries or a vocabulary, must be the same on all workers.

    A round that is due within an execution of several steps follows it. A second ``fit``, as after
    unfreezing layers, takes the same callback.

    Attributes:
        epoch: the number of epochs so far, also those of a loaded checkpoint.
        averager: counts the steps and runs the rounds.
        saves: the checkpoints; None without a folder.
    """

    def __init__(
        self, model: keras.Model, period: int, folder: str | os.PathLike[str] | None = None
    ) -> None:
        """Collective. The model may be built and compiled later.

        Args:
            period: the steps per round, a multiple of the model's ``steps_per_execution``.
            folder: gets a checkpoint after each epoch. If it has one, training continues from it.

        Raises:
            ValueError: here or in ``fit``, if the period or a checkpoint does not fit the model.
        """
        super().__init__()
        self.set_model(model)
        self.epoch = 0
        self.averager = ModelAverager(every(period))
        self._period = period
        self._check_period()
        self._folder = folder
        self._parts = {
            "model": _Weights(model),
            "keras": _Part(self._state, self._load),
            # Given the averager itself, Checkpoints would look for its arrays, which are copies.
            "averager": _Part(self.averager.state_dict, self.averager.load_state_dict),
        }
        self._arrays: list[Array] = []
        self._batch = 0
        # Whose results are to be the workers' mean: those of the "epoch", or of its "validation".
        self._awaited: set[str] = set()
        # The optimizer of the last ``fit``, and its settings before any callback changed them.
        self._optimizer: Any = None
        self._settings = ""
        # A loaded state, until there is an optimizer for it or training continues without.
        self._loaded: Mapping[str, Any] | None = None
        self.saves = self._open_folder()
        if self.saves is not None:
            self.saves.load(parts=["keras", "averager"])
        if model.built:
            self._equalize()

    def on_train_begin(self, logs: object = None) -> None:
        self._check_period()
        steps = world().collect(self.params["steps"])
        if len(set(steps) - {None}) > 1:
            raise ValueError(
                f"all workers must take equally many steps per epoch, got {steps}: give them equal "
                "shards, or pass steps_per_epoch"
            )
        if not self.model.built:
            raise ValueError("this backend does not build the model in time: call model.build")
        optimizer = self.model.optimizer
        if not optimizer.built:
            optimizer.build(self.model.trainable_variables)
        if optimizer is not self._optimizer:
            self._optimizer = optimizer
            self._settings = json.dumps(optimizer.get_config(), default=str)
        self._equalize()
        self._restore_optimizer()
        self.saves = self.saves or self._open_folder()

    def on_epoch_begin(self, epoch: int, logs: object = None) -> None:
        if self._loaded is not None and world().rank == 0:
            log.warning(f"the optimizer starts anew, since {self._folder} has a different one")
        self._loaded = None
        self._awaited = {"epoch"}
        self.model.__dict__[_RESULTS] = self._mean_results

    def on_train_batch_begin(self, batch: int, logs: object = None) -> None:
        self._batch = batch

    def on_train_batch_end(self, batch: int, logs: object = None) -> None:
        # With steps_per_execution, this follows several steps, and fewer at the end of an epoch.
        steps = min(batch + 1, self.params["steps"] or batch + 1) - self._batch
        is_due = self.averager.step % self._period + steps >= self._period
        if is_due:
            self._read_weights()
        for _ in range(steps):
            self.averager.average_parameters(self._arrays)
        if is_due:
            self._write_weights()

    def on_test_begin(self, logs: object = None) -> None:
        self._awaited.add("validation")
        self.model.__dict__[_RESULTS] = self._mean_results

    def on_epoch_end(self, epoch: int, logs: object = None) -> None:
        self.epoch = epoch + 1
        if self.saves is not None:
            self.saves.save(self.averager.step)

    def on_train_end(self, logs: object = None) -> None:
        if self.saves is not None:
            self.saves.close()
            self.saves = None

    def _state(self) -> dict[str, Any]:
        optimizer = [] if self._optimizer is None else self._optimizer.variables
        variables = [_copy_of(variable) for variable in (*self.model.variables, *optimizer)]
        return {"epoch": self.epoch, "variables": variables, "optimizer": self._settings}

    def _load(self, state: Mapping[str, Any]) -> None:
        self.epoch = state["epoch"]
        self._loaded = state

    def _check_period(self) -> None:
        steps = getattr(self.model, "steps_per_execution", 1)
        if self._period % steps:
            raise ValueError(
                f"period must be a multiple of steps_per_execution, {steps}, got {self._period}"
            )

    def _open_folder(self) -> Checkpoints | None:
        if self._folder is None:
            return None
        return Checkpoints(self._folder, self._parts, when=every(1))

    def _equalize(self) -> None:
        """Gives all workers the loaded weights, or those of rank 0."""
        if self._loaded is not None:
            variables = self.model.variables
            if not _assign(variables, self._loaded["variables"][: len(variables)]):
                raise ValueError(f"{self._folder} has another model: choose a new folder")
        self._arrays = [_copy_of(weight) for weight in self._float_weights()]
        for array in self._arrays:
            world().broadcast(array.reshape(-1), 0)
        self._write_weights()
        for layer in self.model._flatten_layers():
            if isinstance(layer, keras.layers.Normalization):
                # It computes with copies of its weights.
                layer.finalize_state()
            if isinstance(layer, keras.layers.Normalization | keras.layers.Discretization):
                _require_same_statistics(layer)

    def _restore_optimizer(self) -> None:
        """A program that compiles again has several optimizers, of which one was saved."""
        state = self._loaded
        if state is None:
            return
        if _unnamed(state.get("optimizer", self._settings)) != _unnamed(self._settings):
            return
        if _assign(self._optimizer.variables, state["variables"][len(self.model.variables) :]):
            self._loaded = None

    def _mean_results(self, logs: Any) -> Any:
        """Takes the place of the model's method while results are awaited."""
        model = self.model
        own_results = getattr(type(model), _RESULTS)
        kind = "validation" if sys._getframe(1).f_code.co_name == "evaluate" else "epoch"
        if kind not in self._awaited:
            # Another callback evaluates during the epoch, perhaps on one worker.
            return own_results(model, logs)
        self._awaited.remove(kind)
        if not self._awaited:
            del model.__dict__[_RESULTS]
        if kind == "epoch":
            self._flush()
        return _mean_logs(model, own_results(model, logs))

    def _flush(self) -> None:
        self._read_weights()
        self.averager.flush(self._arrays)
        self._write_weights()
        # Keras replaces the weights by these at the end of ``fit``.
        for average in _moving_averages(self.model).values():
            array = _copy_of(average)
            world().allreduce(array.reshape(-1), "mean")
            average.assign(array)

    def _float_weights(self) -> list[keras.Variable]:
        # On JAX, only ``self.model`` brings the weights up to date during an epoch.
        return [weight for weight in self.model.weights if "float" in weight.dtype]

    def _read_weights(self) -> None:
        for weight, array in zip(self._float_weights(), self._arrays, strict=True):
            array[...] = keras.ops.convert_to_numpy(weight)

    def _write_weights(self) -> None:
        for weight, array in zip(self._float_weights(), self._arrays, strict=True):
            # A backend may keep the memory that it is given.
            weight.assign(array.copy())


@dataclass(eq=False)
class _Part:
    state_dict: Callable[[], Any]
    load_state_dict: Callable[[Any], object]


class _Weights:
    """The model for ``localsgd export``, with moving averages as at the end of ``fit``."""

    def __init__(self, model: keras.Model) -> None:
        self._model = model
        self.buffer_rules: dict[str, str] = {}

    def state_dict(self) -> dict[str, Array]:
        averages = _moving_averages(self._model)
        arrays: dict[str, Array] = {}
        for index, weight in enumerate(self._model.weights):
            name = f"{weight.path}_{index}" if weight.path in arrays else weight.path
            arrays[name] = _copy_of(averages.get(id(weight), weight))
        return arrays

    def load_state_dict(self, state: Mapping[str, Array]) -> None:
        _assign(self._model.weights, list(state.values()))


def _unnamed(settings: str) -> Any:
    """Keras numbers the optimizers of a process, also one within a ``LossScaleOptimizer``."""
    return json.loads(settings or "{}", object_hook=lambda entries: entries | {"name": None})


def _require_same_statistics(layer: keras.Layer) -> None:
    """Compares what a preprocessing layer knows of the data, apart from its weights. Collective."""
    config = layer.get_config()
    statistics = [config.get(key) for key in ("mean", "variance", "bin_boundaries")]
    if len({*world().collect(json.dumps(statistics, default=str))}) > 1:
        raise ValueError(
            f"layer {layer.name!r} must be equal on all workers, but has the statistics of "
            "different data: compute them from the same data, not from each worker's share"
        )


def _moving_averages(model: keras.Model) -> dict[int, keras.Variable]:
    """Those of an optimizer with ``use_ema``, by the ``id`` of their weight."""
    optimizer = getattr(model, "optimizer", None)
    optimizer = getattr(optimizer, "inner_optimizer", optimizer)
    if optimizer is None or not (optimizer.use_ema and optimizer.built):
        return {}
    pairs = zip(model.trainable_weights, optimizer._model_variables_moving_average, strict=False)
    return {id(weight): average for weight, average in pairs if average is not None}


def _mean_logs(model: keras.Model, logs: Mapping[str, Any]) -> dict[str, Any]:
    """The workers' mean, weighted by the samples that their loss has counted. Collective."""
    counts = [metric.count for metric in model.metrics if metric.name == "loss"]
    samples = float(_copy_of(counts[0])) if counts else 0.0
    means = {}
    for name, value in logs.items():
        values = _copy_of(value).astype(np.float64)
        world().allreduce(values.reshape(-1), "mean", weight=samples or 1.0, label=name)
        means[name] = values if values.ndim else float(values)
    return means


def _copy_of(value: Any) -> Array:
    return np.array(keras.ops.convert_to_numpy(value), order="C")


def _assign(variables: Sequence[keras.Variable], arrays: Sequence[Array]) -> bool:
    """Copies the arrays to the variables; returns False instead if their shapes differ."""
    if [tuple(variable.shape) for variable in variables] != [array.shape for array in arrays]:
        return False
    for variable, array in zip(variables, arrays, strict=True):
        variable.assign(array.copy())
    return True
