"""Trains JAX models with optax and the methods of localsgd.

    model = Optax(params, optax.adamw(1e-3), loss)    # equal on all workers; loss(params, batch)
    training = DiLoCo(model, period=16)               # or any other method
    for batch in batches:
        training.step(lambda: model.add_gradient(batch))

Parameters and gradients stay on JAX's device. The arena gets them only when a round, a mean of
gradients, a save or the program asks it for them.

Source: optax.GradientTransformation; a step is ``update``, then ``apply_updates``.

``model.params`` is a copy of the parameters, which must be floats of one dtype. ``Checkpoints``
saves them and the state of optax with the model or with its training. Random keys in that
state, such as that of ``optax.add_noise``, differ between workers, except in steps in which they
average their gradients. In local steps, ``AutoSGD`` scales the updates of optax instead of its
learning rate.

Transformations that need the loss, such as ``optax.lbfgs()``, are not supported. ``rate=``,
``state=`` and ``Guard("leave out")`` are refused. With one worker per core, set
``XLA_FLAGS="--xla_cpu_multi_thread_eigen=false intra_op_parallelism_threads=1"``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import jax
import numpy as np
import optax
from jax.tree_util import keystr, tree_flatten_with_path, tree_leaves

from localsgd.arrays import Arena
from localsgd.checks import workers_of
from localsgd.comm import Communicator
from localsgd.comm.groups.conversion import CommLike
from localsgd.jax.device_arrays import DeviceArrays, Leaves, copied
from localsgd.jax.packed import Packed, pack, unpack

# Other wrappers may run Python in each call, so only this class counts as compiled.
_Jitted = type(jax.jit(lambda: None))
_packed_copy = jax.jit(lambda tree: pack(copied(tree)))


@dataclass
class _Keys:
    """The random keys of a transformation, which must be equal where gradients are.

    Attributes:
        own: those in the state of this rank.
        shared: the rank of a group's first worker and the bits of its keys, for the next step only.
    """

    rank: int
    own: Sequence[Any] = ()
    shared: Any = None

    def share(self, group: Communicator) -> None:
        """Collective if there are keys."""
        if self.own:
            bits = [jax.random.key_data(key).tolist() for key in self.own]
            self.shared = group.collect([self.rank, bits], label="random keys")[0]


class Optax:
    """An inner optimizer for a pytree of parameters of one dtype, which takes its steps with optax.

    Learning rates and their schedules are those of the transformation, which counts the local
    steps.

    Attributes:
        arenas: the parameters, named by their paths in the tree as ``"layer/w"``, and the
            gradients. Their arrays are valid until the next step; those of the gradients only
            until the next one is added.
        param_groups: one group with the names of all parameters.
        update_scale: multiplies the transformation's updates; ``AutoSGD`` changes it in a step.
    """

    # It is ``Packed`` while the program has none of its arrays, so that a step may overwrite them.
    _state: Any

    def __init__(
        self,
        params: Any,
        transformation: optax.GradientTransformation,
        loss: Callable[..., Any] | None = None,
        comm: CommLike | None = None,
        *,
        has_aux: bool = False,
    ) -> None:
        """Copies the parameters; all workers get those of rank 0. Collective.

        Args:
            params: a pytree of arrays, which is not used afterwards.
            transformation: takes the local steps.
            loss: the function ``loss(params, *data)``, which returns a number; it is compiled
                together with its gradient. Leave it out if you use ``value_and_grad``.
            comm: the workers; None means ``localsgd.world()``.
            has_aux: whether the loss returns a number and other results, as for ``jax.grad``.

        Raises:
            TypeError, ValueError, MismatchError: as ``Arena`` does.
        """
        if loss is not None and not callable(loss):
            raise TypeError(f"loss must be a function of params and data, got {loss!r}")
        arrays, self._form = _flattened(params)
        if others := [name for name, array in arrays.items() if array.dtype.kind in "biuOU"]:
            raise TypeError(
                f"params must have only arrays of floats, got {others[0]!r} of "
                f"{arrays[others[0]].dtype}: leave out the rest, as with "
                "eqx.partition(model, eqx.is_inexact_array) or nnx.split"
            )
        self.arenas = (Arena(arrays, comm),)
        self._keys = _Keys(self.arenas[0].comm.rank)
        # ``GradientStage`` calls it with the workers whose gradients it has averaged.
        vars(self.arenas[0])["share_keys"] = self._keys.share
        self.param_groups: list[dict[str, Any]] = [{"params": list(arrays)}]
        self.update_scale = 1.0
        self._leaves = DeviceArrays(self.arenas[0])
        self._gradients = DeviceArrays(self.arenas[0].grad)
        self.zero_grad()
        self._set_state(transformation.init(self.params), 0)

        def take(
            packed: Packed, leaves: Leaves, gradients: Leaves, scale: float
        ) -> tuple[Packed, Leaves]:
            params = self._form.unflatten(leaves)
            state = unpack(packed)
            updates, state = transformation.update(self._form.unflatten(gradients), state, params)
            if scale != 1:
                updates = jax.tree_util.tree_map(lambda update: scale * update, updates)
            # JAX gives donated memory to the first results that fit. In another order than that of
            # the arguments, it would have to copy them first.
            return pack(state), self._form.flatten_up_to(optax.apply_updates(params, updates))

        self._take = jax.jit(take, static_argnames="scale", donate_argnames=("packed", "leaves"))
        self._add = None if loss is None else self.value_and_grad(loss, has_aux=has_aux)

    @property
    def params(self) -> Any:
        """A copy of the current parameters, in the form of the given pytree."""
        return self._form.unflatten(copied(self._leaves.get()))

    @property
    def state(self) -> Mapping[str, Any]:
        """The transformation's state, a pytree, under the key ``"optax"``."""
        self._state = self._unpacked_state()
        return {"optax": self._state}

    def add_gradient(self, *data: Any) -> Any:
        """Adds the gradient of ``loss(params, *data)`` to the arena's, and returns the loss.

        With ``has_aux`` it returns the loss and the other results.

        Raises:
            TypeError: if no loss was given.
        """
        if self._add is None:
            raise TypeError(
                "add_gradient needs a loss: make Optax(params, transformation, loss), or call what "
                "value_and_grad(loss) returns"
            )
        return self._add(*data)

    def value_and_grad(
        self, loss: Callable[..., Any], *, has_aux: bool = False
    ) -> Callable[..., Any]:
        """Compiles a loss with its gradient, for programs with several losses.

        Returns:
            ``add(*data)``, which adds the gradient of ``loss(params, *data)`` to the arena's
            gradient and returns the loss; with ``has_aux`` also the other results.
        """

        def of_leaves(leaves: Leaves, *data: Any) -> Any:
            return loss(self._form.unflatten(leaves), *data)

        compute = jax.jit(jax.value_and_grad(of_leaves, has_aux=has_aux))

        def add(*data: Any) -> Any:
            value, gradients = compute(self._leaves.peek(), *data)
            self._gradients.add(gradients)
            # ``float`` takes longer for an array of JAX than this conversion does.
            number = float(np.asarray(value[0] if has_aux else value))
            return (number, value[1]) if has_aux else number

        return add

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Takes one step with the arena's gradient, and sets the gradient to zero."""
        loss = None if closure is None else closure()
        state = self._state if isinstance(self._state, Packed) else _packed_copy(self._state)
        rank = None
        if self._keys.shared is not None:
            rank, bits = self._keys.shared
            remaining = iter(bits)
            state = _with_keys(lambda key: _like(key, np.array(next(remaining), np.uint32)), state)
        leaves = self._leaves.get()
        self._state, moved = self._take(state, leaves, self._gradients.get(), self.update_scale)
        self._leaves.set(moved)
        if self._keys.own:
            self._set_state(self._state, rank)
        self.zero_grad()
        return loss

    def zero_grad(self) -> None:
        """Sets the gradient to zero."""
        self._gradients.set(None)

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        """Raises TypeError, since there can be only one tree."""
        raise TypeError(
            f"an Optax has only one tree of parameters, got another group {param_group!r}"
        )

    def state_dict(self) -> dict[str, Any]:
        """Copies of the state's leaves by their paths, the parameters' names, and the rank."""
        leaves, _ = _flattened(self._unpacked_state())
        rank = self.arenas[0].comm.rank
        groups = [dict(self.param_groups[0])]
        return {"state": {"optax": leaves}, "param_groups": groups, "rank": rank}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict``.

        Raises:
            ValueError: if it does not fit; the state does not change then.
        """
        saved = state_dict["state"].get("optax", {})
        state = _restored("the state of optax", self._unpacked_state(), saved)
        self._set_state(state, state_dict.get("rank"))

    def _unpacked_state(self) -> Any:
        return unpack(self._state) if isinstance(self._state, Packed) else self._state

    def _set_state(self, state: Any, rank: int | None) -> None:
        """Takes a state whose random keys are those of this rank, or of another one."""
        self._state = self._own_keys(state, rank)
        leaves = tree_leaves(self._state, is_leaf=_is_noise_state)
        self._keys.own = [
            leaf if _is_key(leaf) else leaf.rng_key
            for leaf in leaves
            if _is_key(leaf) or _is_noise_state(leaf)
        ]
        self._keys.shared = None

    def _own_keys(self, state: Any, rank: int | None) -> Any:
        """The state for this rank; random keys of another rank's state are replaced by new ones."""
        own = self.arenas[0].comm.rank
        if rank in (None, own):
            return state
        return _with_keys(lambda key: jax.random.fold_in(key, own), state)


class TrainStep(Optax):
    """An inner optimizer for a ``TrainState`` and the function that trains it, as it is.

        model = TrainStep(state, train_step)
        training = AutoSGD(model)
        for batch in batches:
            metrics = model.add_gradient(batch)
            training.step()

    The function gets a state whose transformation only records the gradients. So workers can
    average them, and the real transformation then takes the step.
    """

    def __init__(
        self, state: Any, train_step: Callable[..., Any], comm: CommLike | None = None
    ) -> None:
        """Collective, with errors as ``Optax``.

        Args:
            state: a ``TrainState`` of Flax, or a subclass with further fields.
            train_step: ``train_step(state, *data)`` calls ``state.apply_gradients`` once, and
                returns the new state, or a tuple that has it. It must not change the parameters in
                another way; put a projection into the transformation.
        """
        super().__init__(state.params, state.tx, comm=comm)
        self._set_state(state.opt_state, 0)
        self._transformation = state.tx
        self._call = partial(_call_train_step, train_step, self._form)
        # Around a compiled function, our copies and checks become a part of its computation.
        self._compiled = jax.jit(self._call) if isinstance(train_step, _Jitted) else None
        # The other fields, such as batch statistics, and random keys that differ between workers.
        rest = state.replace(params=None, opt_state=None, tx=_RECORD)
        self._rest = self._own_keys(_with_copies(rest), 0)

    @property
    def train_state(self) -> Any:
        """The current state, which later steps do not change."""
        return _with_copies(self._rest).replace(
            params=self.params, opt_state=self.state["optax"], tx=self._transformation
        )

    def add_gradient(self, *data: Any) -> Any:
        """Calls ``train_step``, and adds its gradients to the arena's.

        Returns:
            Its results without the state: None, the only one, or a tuple.

        Raises:
            TypeError: if it returns no state to which it has applied gradients.
            ValueError: if it has applied them twice, or has changed a parameter in another way.
        """
        gradients, rest, others, are_equal = self._run(self._leaves.peek(), self._rest, *data)
        # This waits for the computation, which may read the arena.
        self._require_unchanged(np.asarray(are_equal))
        self._gradients.add(gradients)
        self._rest = rest
        return others if len(others) > 1 else next(iter(others), None)

    def _run(self, *arguments: Any) -> Any:
        if self._compiled is not None:
            # A function with static arguments or compiler options cannot be compiled within ours.
            with suppress(TypeError, ValueError):
                return self._compiled(*arguments)
        results = self._call(*arguments)
        self._compiled = None
        return results

    def state_dict(self) -> dict[str, Any]:
        """As ``Optax.state_dict``, with the other fields of the state."""
        return {**super().state_dict(), "fields": _flattened(self._rest)[0]}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        rest = _restored("the fields of the state", self._rest, state_dict.get("fields", {}))
        super().load_state_dict(state_dict)
        self._rest = self._own_keys(rest, state_dict.get("rank"))

    def _require_unchanged(self, are_equal: np.ndarray[Any, Any]) -> None:
        if not are_equal.all():
            name = self.arenas[0].names[are_equal.argmin()]
            raise ValueError(
                "train_step must change params only by apply_gradients, got a change of "
                f"{name!r}: put that into the transformation, with optax.chain"
            )


def _call_train_step(
    train_step: Callable[..., Any], form: Any, leaves: Leaves, rest: Any, *data: Any
) -> tuple[Leaves, Any, tuple[Any, ...], Any]:
    """The gradients, the state's other fields, the other results, and which leaves have stayed."""
    # The function may donate its state.
    returned = train_step(rest.replace(params=form.unflatten(copied(leaves))), *data)
    results = [*returned] if isinstance(returned, tuple) else [returned]
    states = [result for result in results if isinstance(result, type(rest))]
    if len(states) != 1 or states[0].opt_state is None:
        raise TypeError(
            "train_step must return the result of state.apply_gradients, also in a tuple, got "
            f"{', '.join(type(result).__name__ for result in results)}"
        )
    (state,) = states
    are_equal = _are_equal(leaves, tree_leaves(state.params))
    recorded = zip(tree_leaves(state.opt_state), leaves, strict=True)
    gradients = [_as_gradient_of(leaf, gradient) for gradient, leaf in recorded]
    others = tuple(result for result in results if result is not state)
    return gradients, state.replace(params=None, opt_state=None), others, are_equal


@jax.jit  # type: ignore[untyped-decorator]
def _are_equal(first: Leaves, second: Leaves) -> Any:
    pairs = zip(first, second, strict=True)
    return jax.numpy.stack([jax.numpy.array_equal(*pair, equal_nan=True) for pair in pairs])


def _as_gradient_of(leaf: Any, gradient: Any) -> Any:
    """A program may compute its gradients in another dtype, or with numpy."""
    if isinstance(gradient, jax.Array) and gradient.aval == jax.typeof(leaf):
        return gradient
    return jax.numpy.broadcast_to(jax.numpy.array(gradient, leaf.dtype), leaf.shape)


def _with_copies(tree: Any) -> Any:
    """A pytree that shares no array of JAX with this one, so that either may be donated."""
    return jax.tree.map(lambda leaf: leaf.copy() if isinstance(leaf, jax.Array) else leaf, tree)


def _record(gradients: Any, recorded: Any, params: Any = None) -> tuple[Any, Any]:
    """The update of a transformation that changes nothing, and has the gradients as its state."""
    if recorded is not None:
        raise ValueError(
            "train_step must call apply_gradients once, got a second call: loop over minibatches "
            "outside of it, with training.step() after each"
        )
    return optax.tree_utils.tree_zeros_like(gradients), gradients


_RECORD = optax.GradientTransformation(lambda params: None, _record)


def average(tree: Any, comm: CommLike | None = None) -> Any:
    """A pytree whose floats are the workers' means, as for batch statistics. Collective.

    Real and complex arrays become arrays of JAX, and numbers keep their types. Integers, booleans,
    random keys, and leaves without floats, such as strings and functions, stay as they are. But
    an integer such as 0 takes part if another worker has a float in its place. A number that some
    workers lack becomes the mean of the workers that have it.

    Raises:
        TypeError: for a leaf that has floats but is no array of JAX or numpy, and no number.
    """
    paths, form = tree_flatten_with_path(tree)
    for path, leaf in paths:
        if not _is_float(leaf) and _has_floats(leaf, set()):
            raise TypeError(
                f"floats must be numbers or arrays of JAX or numpy, got a {type(leaf).__name__} in "
                f"tree{keystr(path)}: convert it, register its class as a pytree, or leave it out"
            )
    workers = workers_of(comm)
    merged = _merged_scalars({keystr(path): leaf for path, leaf in paths}, workers)
    leaves = [merged.get(keystr(path), leaf) for path, leaf in paths]
    return form.unflatten(
        _mean(leaf, workers) if _is_array(leaf) and _is_float(leaf) else leaf for leaf in leaves
    )


def _mean(leaf: Any, comm: Communicator) -> jax.Array:
    array = np.array(leaf, order="C")
    flat = array.reshape(-1)
    comm.allreduce(flat.view(flat.real.dtype), "mean", label="a pytree")
    return jax.numpy.asarray(array)


def _merged_scalars(leaves: Mapping[str, Any], comm: Communicator) -> dict[str, Any]:
    """Replacements for numbers, by their paths. One collective, whichever a worker has.

    A number becomes the workers' mean. If another worker has a scalar array in its place, as after
    ``total = 0`` and ``total += loss``, it becomes such an array, which the caller then averages.
    """
    own = {path: scalar for path, leaf in leaves.items() if (scalar := _described(leaf))}
    of_workers = comm.collect(own, label="the numbers of a pytree")
    merged: dict[str, Any] = {}
    for path, (own_kind, _) in own.items():
        number = leaves[path]
        scalars = [of_worker[path] for of_worker in of_workers if path in of_worker]
        kinds = {kind for kind, _ in scalars}
        if own_kind == "array" or kinds == {"integer"}:
            continue
        if "array" in kinds:
            dtype = next(value for kind, value in scalars if kind == "array")
            merged[path] = np.array(number, jax.numpy.dtype(dtype))
        elif any(value != scalars[0][1] for _, value in scalars):
            parts = zip(*(value for _, value in scalars), strict=True)
            real, imaginary = (sum(values) / len(values) for values in parts)
            mean = complex(real, imaginary) if "complex" in kinds else real
            keeps_type = own_kind == ("complex" if "complex" in kinds else "real")
            merged[path] = type(number)(mean) if keeps_type else mean
    return merged


def _described(leaf: Any) -> tuple[str, Any] | None:
    """A number's kind and its real and imaginary part, or the dtype of a scalar array of floats."""
    if _is_array(leaf):
        return ("array", leaf.dtype.name) if _is_float(leaf) and not leaf.ndim else None
    if _is_float(leaf):
        kind = "complex" if np.iscomplexobj(leaf) else "real"
        return kind, [float(leaf.real), float(leaf.imag)]
    if isinstance(leaf, int | np.integer) and not isinstance(leaf, bool):
        return "integer", [int(leaf), 0]
    return None


def _is_array(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray)


def _is_float(leaf: Any) -> bool:
    """Whether it is an array or a number, real or complex."""
    if isinstance(leaf, jax.Array | np.ndarray | np.generic):
        return bool(jax.dtypes.issubdtype(leaf.dtype, np.inexact))
    return isinstance(leaf, float | complex)


def _has_floats(leaf: Any, seen: set[int]) -> bool:
    """Whether it is an array of floats of any library, or has one in its attributes or items."""
    if id(leaf) in seen or isinstance(leaf, type | ModuleType | FunctionType) or _is_key(leaf):
        return False
    seen.add(id(leaf))
    if isinstance(leaf, np.ndarray) and leaf.dtype.kind == "O":
        return any(_is_float(item) or _has_floats(item, seen) for item in leaf.flat)
    if hasattr(type(leaf), "__array__"):
        dtype = leaf.dtype if hasattr(leaf, "dtype") else np.asarray(leaf).dtype
        if isinstance(dtype, np.dtype) and dtype == jax.dtypes.float0:
            # The empty gradient of an integer.
            return False
        # The dtypes of other libraries have only their names in common.
        return any(kind in str(dtype) for kind in ("float", "complex", "<f", "object"))
    parts = [*getattr(leaf, "__dict__", {}).values()]
    if isinstance(leaf, Mapping | list | tuple):
        parts += leaf.values() if isinstance(leaf, Mapping) else leaf
    return any(_has_floats(part, seen) for part in parts)


def _restored(what: str, tree: Any, saved: Mapping[str, Any]) -> Any:
    """A pytree like this one with saved leaves; raises ValueError if they do not fit."""
    own, form = _flattened(tree)
    wanted, found = _forms(own), _forms(saved)
    if wanted != found:
        raise ValueError(f"{what} must be {wanted}, got {found}")
    leaves = zip(own, tree_leaves(tree), strict=True)
    return form.unflatten([_like(leaf, saved[name]) for name, leaf in leaves])


def _flattened(tree: Any) -> tuple[dict[str, np.ndarray[Any, Any]], Any]:
    """Copies of a pytree's leaves by their paths, and the tree's structure."""
    paths, form = tree_flatten_with_path(tree)
    return {
        keystr(path, simple=True, separator="/"): np.array(
            jax.random.key_data(leaf) if _is_key(leaf) else leaf
        )
        for path, leaf in paths
    }, form


def _forms(leaves: Mapping[str, np.ndarray[Any, Any]]) -> dict[str, tuple[tuple[int, ...], str]]:
    """The shape of each leaf, and the dtype that JAX gives it."""
    # A learning rate that the user has set is a number of Python, which numpy makes a float64.
    dtype_of = jax.dtypes.canonicalize_dtype
    return {name: (leaf.shape, str(dtype_of(leaf.dtype))) for name, leaf in leaves.items()}


def _like(leaf: Any, values: np.ndarray[Any, Any]) -> jax.Array:
    """Turns saved values into an array, or into a random key if ``leaf`` is one."""
    array = jax.numpy.array(values)
    if _is_key(leaf):
        return jax.random.wrap_key_data(array, impl=jax.random.key_impl(leaf))
    return array


def _with_keys(change: Callable[[Any], Any], state: Any) -> Any:
    """The state after a change to each of its random keys."""

    def changed(leaf: Any) -> Any:
        if _is_noise_state(leaf):
            return leaf._replace(rng_key=change(leaf.rng_key))
        return change(leaf) if _is_key(leaf) else leaf

    return jax.tree_util.tree_map(changed, state, is_leaf=_is_noise_state)


def _is_key(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _is_noise_state(node: Any) -> bool:
    """In optax 0.2.4, the random key of such a state looks like any other array of integers."""
    is_of_optax = type(node).__module__.startswith("optax.")
    return is_of_optax and isinstance(node, tuple) and hasattr(node, "rng_key")
