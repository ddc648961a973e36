import numpy as np

from localsgd import Arena, LocalSGD, ModelAverager, every, optim, world

everyone = world()  # before mpi4py is imported, so that MPI starts with the settings of localsgd

from mpi4py import MPI

fold = everyone.rank % 2
comm = everyone.split(fold)  # for localsgd
own = MPI.COMM_WORLD.Split(fold)  # the same ranks, for your calls

params = Arena({"w": np.zeros(1)}, comm)
training = LocalSGD(optim.SGD(params, lr=0.5), period=4)
for _ in range(20):
    params.grad["w"] += params["w"] - 10 * fold
    training.step()
assert own.allgather(round(params["w"].item())) == [10 * fold] * comm.size

from sklearn.linear_model import SGDRegressor

data = np.random.default_rng(everyone.rank)


def batch():
    x = data.normal(size=(8, 3))
    return x, x @ [1.0, 2.0, 3.0] + 4.0


model = SGDRegressor(penalty=None, learning_rate="constant", eta0=0.05, shuffle=False)
model.partial_fit(*batch())  # creates the arrays
params = Arena({"coef_": model.coef_, "intercept_": model.intercept_}, grad=False)
averager = ModelAverager(every(4))
averager.begin(params)


def copy_to_model():
    for name, values in params.items():
        setattr(model, name, values.copy())


for _ in range(42):
    copy_to_model()
    model.partial_fit(*batch())
    for name in params:
        params[name] = getattr(model, name)  # copies into the arena
    averager.average_parameters(params)
averager.flush(params)
copy_to_model()
assert np.allclose(model.predict([[1.0, 1.0, 1.0]]), 10.0, atol=0.01)
