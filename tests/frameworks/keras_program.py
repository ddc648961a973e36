"""Trains the Keras example by its callback, by hand, and in two jobs; all must agree."""

import sys

import keras
import numpy as np
from keras_fit import LocalSGD, data_of, new_model

from localsgd import world

comm = world()
(inputs, labels), validation = data_of(comm)
inputs, labels = inputs[:224], labels[:224]


def fitted(folder, epochs, seed):
    keras.utils.set_random_seed(seed + comm.rank)
    model = new_model()
    callback = LocalSGD(model, 3, f"{sys.argv[1]}/{folder}")
    reads = []
    read = callback.read_weights
    callback.read_weights = lambda: reads.append(callback.averager.step) or read()
    history = model.fit(
        inputs,
        labels,
        batch_size=32,
        epochs=epochs,
        initial_epoch=callback.epoch,
        validation_data=validation,
        callbacks=[callback],
        shuffle=False,
        verbose=0,
    )
    return model.get_weights(), sorted(set(reads)), history.history["val_loss"]


def by_hand():
    keras.utils.set_random_seed(0)
    model = new_model()
    for step in range(1, 15):
        batch = slice((step - 1) % 7 * 32, (step - 1) % 7 * 32 + 32)
        model.train_on_batch(inputs[batch], labels[batch])
        if step % 3 == 0 or step % 7 == 0:
            weights = model.get_weights()
            of_ranks = [comm.gather(array.reshape(-1)) for array in weights]
            means = [np.mean(arrays, axis=0) for arrays in of_ranks]
            model.set_weights(
                [mean.reshape(it.shape) for mean, it in zip(means, weights, strict=True)]
            )
    return model.get_weights()


whole, reads, losses = fitted("whole", 2, seed=0)
# Before the rounds that follow steps 3, 6, 9 and 12, and after each epoch of 7 steps.
assert reads == [2, 5, 7, 8, 11, 14], reads
assert comm.collect(losses) == [losses] * comm.size
fitted("resumed", 1, seed=0)
resumed, _, later_losses = fitted("resumed", 2, seed=10)
assert later_losses == losses[1:]
for array, again, expected in zip(whole, resumed, by_hand(), strict=True):
    np.testing.assert_array_equal(again, array)
    # Rounding differs in the means.
    np.testing.assert_allclose(array, expected, rtol=0, atol=1e-5)
print("all agree")
