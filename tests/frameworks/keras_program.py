"""Runs on two ranks, and checks the callback for Keras in each of these situations."""

import sys
from pathlib import Path

import keras
import numpy as np
import pytest
from keras_fit import data_of, new_model
from numpy.testing import assert_allclose, assert_array_equal

from localsgd import Checkpoints, ModelAverager, every, world
from localsgd.keras import LocalSGD
from localsgd.operations.checkpoint.export import read_model

comm = world()
ROOT = Path(sys.argv[1])
LOSS = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
BATCH = 32
(inputs, labels), validation = data_of(comm)


def compiled(seed=0, *, built=True, use_ema=False, **options):
    keras.utils.set_random_seed(seed)
    if built:
        model = new_model()
    else:
        # Its orthogonal kernel is in column order on torch.
        layers = [keras.layers.Reshape((4, 4)), keras.layers.SimpleRNN(4)]
        model = keras.Sequential(layers)
    optimizer = keras.optimizers.SGD(0.1, momentum=0.9, use_ema=use_ema, ema_momentum=0.5)
    model.compile(optimizer, LOSS, **options)
    return model


def fit(model, callbacks, epochs=2, steps=7, **options):
    (callback,) = [callback for callback in callbacks if isinstance(callback, LocalSGD)]
    data = inputs[: steps * BATCH], labels[: steps * BATCH]
    options |= {"batch_size": BATCH, "shuffle": False, "verbose": 0, "callbacks": callbacks}
    return model.fit(*data, epochs=epochs, initial_epoch=callback.epoch, **options).history


def average(model):
    means = [
        np.mean(comm.gather(np.array(array).ravel()), axis=0).reshape(array.shape)
        for array in model.get_weights()
    ]
    model.set_weights(means)


def by_hand(model, period, first=1, last=14, steps=7):
    for step in range(first, last + 1):
        start = (step - 1) % steps * BATCH
        model.train_on_batch(inputs[start : start + BATCH], labels[start : start + BATCH])
        if step % period == 0 or step % steps == 0:
            average(model)
    model.optimizer.finalize_variable_values(model.trainable_weights)
    average(model)
    return model


def flat(model):
    return np.concatenate([array.ravel() for array in model.get_weights()])


def require_one_model(model, expected):
    assert_array_equal(*comm.gather(flat(model)))
    # Rounding differs in the means.
    assert_allclose(flat(model), flat(expected), rtol=0, atol=1e-5)


def it_equals_averaging_by_hand_resumes_and_exports():
    for use_ema in (False, True):
        folder = ROOT / f"ema-{use_ema}"
        whole = compiled(comm.rank, use_ema=use_ema)
        fit(whole, [LocalSGD(whole, 3)])
        require_one_model(whole, by_hand(compiled(use_ema=use_ema), 3))
        for epochs in (1, 2):
            resumed = compiled(10 * (epochs - 1) + comm.rank, use_ema=use_ema)
            fit(resumed, [LocalSGD(resumed, 3, folder)], epochs)
        assert_array_equal(flat(resumed), flat(whole))
        exported = read_model(folder).arrays
        assert len(exported) == len(resumed.weights)
        for weight in resumed.weights:
            assert_array_equal(exported[weight.path], weight.numpy())


def several_steps_per_execution_keep_the_period():
    model = compiled(steps_per_execution=2)
    with pytest.raises(ValueError, match="multiple of steps_per_execution, 2, got 3"):
        LocalSGD(model, 3)
    callback = LocalSGD(model, 4)
    fit(model, [callback], steps=6)
    require_one_model(model, by_hand(compiled(), 4, last=12, steps=6))
    fit(model, [callback], epochs=3, steps=7)
    assert callback.averager.step == 19


def a_model_that_is_not_built_starts_equal_and_resumes():
    for epochs in (1, 2):
        model = compiled(10 * (epochs - 1) + comm.rank, built=False)
        fit(model, [LocalSGD(model, 3, ROOT / "unbuilt")], epochs)
    expected = compiled(built=False)
    expected.build((None, 16))
    require_one_model(model, by_hand(expected, 3))


def a_second_fit_has_its_own_optimizer_wherever_the_job_was_stopped():
    def in_stages(folder, epochs):
        model = compiled(comm.rank)
        callback = LocalSGD(model, 3, ROOT / folder)
        fit(model, [callback], 1)
        model.compile(keras.optimizers.SGD(0.01, momentum=0.9), LOSS)
        fit(model, [callback], epochs)
        return model

    expected = by_hand(compiled(), 3, last=7)
    expected.compile(keras.optimizers.SGD(0.01, momentum=0.9), LOSS)
    whole = in_stages("stages", 3)
    require_one_model(whole, by_hand(expected, 3, first=8, last=21))
    assert sorted(path.name[-2:] for path in (ROOT / "stages").glob("step-*")) == ["14", "21"]
    in_stages("stopped", 1)
    in_stages("stopped", 2)
    assert_array_equal(flat(in_stages("stopped", 3)), flat(whole))


def other_callbacks_see_one_model_and_its_loss_on_all_data_in_any_order():
    """The share of rank 1 is larger, and has wrong labels, so that the loss soon rises."""
    wrong = np.concatenate([validation[1][:128], (validation[1][128:] + 1) % 4])
    share = [array[128:] if comm.rank else array[:128] for array in (validation[0], wrong)]
    results = []
    for place in (0, 3):
        model = compiled()
        path = ROOT / f"best-{place}-{comm.rank}.keras"
        callbacks = [
            keras.callbacks.ReduceLROnPlateau(patience=1),
            keras.callbacks.EarlyStopping(patience=2, restore_best_weights=True),
            keras.callbacks.ModelCheckpoint(path, save_best_only=True),
        ]
        callbacks.insert(place, LocalSGD(model, 3))
        history = fit(model, callbacks, 20, validation_data=share)
        assert len(history["loss"]) < 20 and len(set(history["learning_rate"])) > 1
        assert comm.collect(history) == [history] * 2
        assert_allclose(
            model.evaluate(validation[0], wrong, verbose=0), min(history["val_loss"]), 1e-5
        )
        require_one_model(model, keras.models.load_model(path))
        results.append(history)
    assert results[0] == results[1]


def an_earlier_callback_saves_the_average_after_an_epoch_of_unknown_length():
    model = compiled()
    path = ROOT / f"last-{comm.rank}.keras"
    batches = ((inputs[i : i + BATCH], labels[i : i + BATCH]) for i in range(0, 7 * BATCH, BATCH))
    callbacks = [keras.callbacks.ModelCheckpoint(path), LocalSGD(model, 3)]
    model.fit(batches, callbacks=callbacks, shuffle=False, verbose=0)
    require_one_model(keras.models.load_model(path), by_hand(compiled(), 3, last=7))


def it_continues_the_checkpoint_of_the_callback_that_0_11_had_as_an_example():
    class Saved:
        def state_dict(self):
            variables = [*first.variables, *first.optimizer.variables]
            return {"epoch": 1, "variables": [variable.numpy() for variable in variables]}

        def load_state_dict(self, state):
            pass

    first = by_hand(compiled(), 3, last=7)
    averager = ModelAverager(every(3))
    averager.step = 7
    with Checkpoints(
        ROOT / "old", {"keras": Saved(), "averager": averager}, when=every(1)
    ) as saves:
        saves.save(7)
    model = compiled(5)
    fit(model, [LocalSGD(model, 3, ROOT / "old")])
    require_one_model(model, by_hand(first, 3, first=8))
    other = keras.Sequential([keras.Input((16,)), keras.layers.Dense(4)])
    with pytest.raises(ValueError, match="old has another model"):
        LocalSGD(other, 3, ROOT / "old")


def a_callback_may_evaluate_on_one_worker_during_an_epoch():
    class Evaluate(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if batch == 3 and comm.rank == 0:
                self.model.evaluate(*validation, verbose=0)

    model = compiled()
    history = fit(model, [LocalSGD(model, 3), Evaluate()])
    require_one_model(model, by_hand(compiled(), 3))
    assert comm.collect(history) == [history] * 2


def preprocessing_layers_are_equal_or_refused():
    def model_with(layer, data=None):
        if data is not None:
            layer.adapt(data)
        inner = keras.Sequential([layer])
        return keras.Sequential([keras.Input((1,)), inner])

    share = np.array([[1], [3]], np.float32) + 10 * comm.rank
    model = model_with(keras.layers.Normalization(), share)
    LocalSGD(model, 3)
    assert_array_equal(model.predict(np.array([[4.0]]), verbose=0), [[2]])
    LocalSGD(model_with(keras.layers.Discretization([2.0])), 3)
    for model in (
        model_with(keras.layers.Discretization([float(share.mean())])),
        model_with(keras.layers.Normalization(mean=share.mean(0), variance=[1.0])),
    ):
        with pytest.raises(ValueError, match="statistics of different data"):
            LocalSGD(model, 3)


def an_optimizer_with_loss_scaling_resumes_in_the_same_process():
    def trained(epochs, folder=None):
        model = compiled()
        inner = keras.optimizers.SGD(0.1, momentum=0.9)
        model.compile(keras.optimizers.LossScaleOptimizer(inner), LOSS)
        fit(model, [LocalSGD(model, 3, folder)], epochs)
        return flat(model)

    trained(1, ROOT / "scaled")
    assert_array_equal(trained(2, ROOT / "scaled"), trained(2))


def unequal_epochs_are_refused():
    model = compiled()
    with pytest.raises(ValueError, match=r"equally many steps per epoch, got \[7, 8\]"):
        fit(model, [LocalSGD(model, 3)], steps=7 + comm.rank)


for check in (
    it_equals_averaging_by_hand_resumes_and_exports,
    several_steps_per_execution_keep_the_period,
    a_model_that_is_not_built_starts_equal_and_resumes,
    a_second_fit_has_its_own_optimizer_wherever_the_job_was_stopped,
    other_callbacks_see_one_model_and_its_loss_on_all_data_in_any_order,
    an_earlier_callback_saves_the_average_after_an_epoch_of_unknown_length,
    it_continues_the_checkpoint_of_the_callback_that_0_11_had_as_an_example,
    a_callback_may_evaluate_on_one_worker_during_an_epoch,
    preprocessing_layers_are_equal_or_refused,
    an_optimizer_with_loss_scaling_resumes_in_the_same_process,
    unequal_epochs_are_refused,
):
    check()
    print(f"{check.__name__}: holds", flush=True)
print("all agree")
