"""Trains JAX models with optax and the methods of localsgd.

    model = Optax(params, optax.adamw(1e-3), loss)    # equal on all workers; loss(params, batch)
    training = DiLoCo(model, period=16)               # or any other method
    for batch in batches:
        training.step(lambda: model.add_gradient(batch))

JAX reads the parameters directly from the arena's memory, as one array on the CPU; the compiled
function cuts it into leaves. For bfloat16 and other devices, they are copied.

Source: optax.GradientTransformation; a step is ``update``, then ``apply_updates``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax
from jax.tree_util import keystr, tree_flatten_with_path, tree_leaves

from localsgd.arrays import Arena
from localsgd.comm import Communicator


class Optax:
    """An inner optimizer for a pytree of parameters of one dtype, which takes its steps with optax.

    Learning rates and their schedules are those of the transformation, which counts the local
    steps.

    Attributes:
        arenas: the parameters, named by their paths in the tree as ``"layer/w"``, and the
            gradients.
        param_groups: one group with the names of all parameters.
        update_scale: multiplies the transformation's updates; ``AutoSGD`` changes it in a step.
    """

    def __init__(
        self,
        params: Any,
        transformation: optax.GradientTransformation,
        loss: Callable[..., jax.Array] | Communicator | None = None,
        comm: Communicator | None = None,
    ) -> None:
        """Copies the parameters; all workers get those of rank 0. Collective.

        Args:
            params: a pytree of arrays, which is not used afterwards.
            transformation: takes the local steps.
            loss: the function ``loss(params, *data)``, which returns a number; it is compiled
                together with its gradient. Leave it out if you use ``value_and_grad``. A
                communicator here is used as ``comm``.
            comm: the workers; None means ``localsgd.world()``.

        Raises:
            TypeError, ValueError, MismatchError: as ``Arena`` does.
        """
        if loss is not None and not callable(loss):
            if comm is not None:
                raise TypeError(f"loss must be a function of params and data, got {loss!r}")
            loss, comm = None, loss
        arrays, self._form = _flattened(params)
        self.arenas = (Arena(arrays, comm),)
        self.param_groups: list[dict[str, Any]] = [{"params": list(arrays)}]
        self.update_scale = 1.0
        self._state = self._own_keys(transformation.init(self.params), 0)

        def take(
            flat: jax.Array, gradient: jax.Array, state: Any, scale: float
        ) -> tuple[jax.Array, Any]:
            params = self._cut(flat)
            updates, state = transformation.update(self._cut(gradient), state, params)
            if scale != 1:
                updates = jax.tree_util.tree_map(lambda update: scale * update, updates)
            leaves = self._form.flatten_up_to(optax.apply_updates(params, updates))
            return jax.numpy.concatenate([leaf.reshape(-1) for leaf in leaves]), state

        self._take = jax.jit(take, static_argnames="scale")
        self._add = None if loss is None else self.value_and_grad(loss)

    @property
    def params(self) -> Any:
        """A copy of the current parameters, in the form of the given pytree."""
        return self._cut(jax.numpy.array(self.arenas[0].flat, copy=True))

    @property
    def state(self) -> Mapping[str, Any]:
        """The transformation's state, a pytree, under the key ``"optax"``."""
        return {"optax": self._state}

    def add_gradient(self, *data: Any) -> float:
        """Adds the gradient of ``loss(params, *data)`` to the arena's, and returns the loss.

        Raises:
            TypeError: if no loss was given.
        """
        if self._add is None:
            raise TypeError(
                "add_gradient needs a loss: make Optax(params, transformation, loss), or call what "
                "value_and_grad(loss) returns"
            )
        return self._add(*data)

    def value_and_grad(self, loss: Callable[..., jax.Array]) -> Callable[..., float]:
        """Compiles a loss with its gradient, for programs with several losses.

        Returns:
            ``add(*data)``, which adds the gradient of ``loss(params, *data)`` to the arena's
            gradient and returns the loss.
        """
        compute = jax.jit(jax.value_and_grad(lambda flat, *data: loss(self._cut(flat), *data)))

        def add(*data: Any) -> float:
            value, gradient = compute(_seen(self.arenas[0].flat), *data)
            self.arenas[0].grad.flat[...] += np.asarray(gradient)
            return float(value)

        return add

    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        """Takes one step with the arena's gradient, and sets the gradient to zero."""
        loss, arena = None if closure is None else closure(), self.arenas[0]
        moved, self._state = self._take(
            _seen(arena.flat), _seen(arena.grad.flat), self._state, self.update_scale
        )
        # Wait until JAX has read the memory that is overwritten now.
        arena.flat[...] = np.asarray(moved)
        self.zero_grad()
        return loss

    def zero_grad(self) -> None:
        """Sets the gradient to zero."""
        self.arenas[0].grad.flat[...] = 0

    def add_param_group(self, param_group: Mapping[str, Any]) -> None:
        """Raises TypeError, since there can be only one tree."""
        raise TypeError(
            f"an Optax has only one tree of parameters, got another group {param_group!r}"
        )

    def state_dict(self) -> dict[str, Any]:
        """Copies of the state's leaves by their paths, the parameters' names, and the rank."""
        (leaves, _), rank = _flattened(self._state), self.arenas[0].comm.rank
        groups = [dict(self.param_groups[0])]
        return {"state": {"optax": leaves}, "param_groups": groups, "rank": rank}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict``.

        Raises:
            ValueError: if it does not fit; the state does not change then.
        """
        saved, (own, form) = state_dict["state"].get("optax", {}), _flattened(self._state)
        wanted, found = _forms(own), _forms(saved)
        if wanted != found:
            raise ValueError(f"the state of optax must be {wanted}, got {found}")
        leaves = zip(own, tree_leaves(self._state), strict=True)
        state = form.unflatten([_like(leaf, saved[name]) for name, leaf in leaves])
        self._state = self._own_keys(state, state_dict.get("rank"))

    def _own_keys(self, state: Any, rank: int | None) -> Any:
        """The state for this rank; random keys of another rank's state are replaced by new ones."""
        own = self.arenas[0].comm.rank
        if rank in (None, own):
            return state
        return jax.tree_util.tree_map(
            lambda leaf: jax.random.fold_in(leaf, own) if _is_key(leaf) else leaf, state
        )

    def _cut(self, flat: jax.Array) -> Any:
        layout = self.arenas[0].layout
        parts = zip(layout.parts.values(), layout.shapes, strict=True)
        return self._form.unflatten([flat[part].reshape(shape) for part, shape in parts])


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


def _is_key(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _seen(flat: np.ndarray[Any, Any]) -> jax.Array:
    """The array as a JAX array with the same memory, or a copy if that is not possible."""
    if flat.dtype.name == "bfloat16":
        return jax.numpy.array(flat)
    return jax.device_put(jax.dlpack.from_dlpack(flat), jax.devices()[0])
