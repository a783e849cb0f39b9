"""The state of `distillation` between rounds."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import serialization

from ddjax.types import Device, MixerState

_FIELD_OF_TABLE = {"z": "estimate", "previous": "previous"}


class _Fields(NamedTuple):
    round: jax.Array
    devices: tuple[Device, ...]
    estimate: jax.Array | None
    previous: jax.Array | None
    mixer: MixerState
    exchange: tuple[MixerState, ...] = ()


@jax.tree_util.register_pytree_node_class
class _Exchange(tuple):
    """The field `exchange` of a `State`, which shares the `__dict__` with the state's further attributes.

    `State(*state)` and `flax.serialization` see only the fields of a named tuple, so this field carries the rest.
    """

    def tree_flatten(self) -> tuple[tuple[tuple, dict[str, Any]], None]:
        return (tuple(self), vars(self)), None

    @classmethod
    def tree_unflatten(cls, _: None, children: Any) -> "_Exchange":
        mixer_states, attributes = children
        exchange = cls(mixer_states)
        vars(exchange).update(attributes)
        return exchange

    def to_state_dict(self) -> dict[str, Any]:
        return serialization.to_state_dict(tuple(self)) | serialization.to_state_dict(vars(self))

    def from_state_dict(self, stored: dict[str, Any]) -> "_Exchange":
        numbered = {key: value for key, value in stored.items() if key.isdecimal()}
        mixer_states = serialization.from_state_dict(tuple(self), numbered)
        # Releases before 0.10 saved no attributes. Flax refuses such a state if the rule has further tables or mixers.
        all_drawn = jax.tree.map(jnp.zeros_like, vars(self).get("rows_unseen"))
        defaults = {"other_tables": {}, "other_mixers": {}, "rows_unseen": all_drawn}
        attributes = serialization.from_state_dict(vars(self), defaults | stored)
        return self.tree_unflatten(None, (mixer_states, attributes))


serialization.register_serialization_state(_Exchange, _Exchange.to_state_dict, _Exchange.from_state_dict)


@jax.tree_util.register_pytree_with_keys_class
class State(_Fields):
    """State of distillation between rounds.

    It is a named tuple of the first six attributes, which released programs unpack. The pytree has all attributes.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      estimate: the table `z` `[N, R, K]`, each device's estimate of the mean soft decision (soft label) of all devices
        on each reference example. Until an example is drawn, its estimates are uniform over classes, or zero for
        regression. `None` if the consensus rule has no such table.
      previous: the table `previous` `[N, R, K]` of the rule `tracking`, with the most recent soft decisions; or `None`.
      mixer: state of the mixer, the operation that combines the values of the devices.
      exchange: for each architecture, the state of the mixer that averages parameters; empty if no parameters are sent.
      other_tables: the rule's other tables by name; `tables` has all of them.
      other_mixers: a state of the mixer for each further array that the rule sends.
      rows_unseen: `[R]` bool, the examples that were never drawn; `[N, R]` if devices can miss rounds. `None` if the
        rule does not ask. In a checkpoint without this array, all examples count as drawn.
    """

    other_tables: Mapping[str, jax.Array] = {}
    other_mixers: tuple[MixerState, ...] = ()
    rows_unseen: jax.Array | None = None

    def __new__(cls, *args: Any, **kwargs: Any) -> "State":
        """Make a state from its fields; it gets the other attributes of the state from which `exchange` comes."""
        fields = _Fields(*args, **kwargs)
        if not isinstance(fields.exchange, tuple):  # as in the `in_axes` of `vmap`
            return super().__new__(cls, *fields)
        exchange = _Exchange(fields.exchange)
        vars(exchange).update(getattr(fields.exchange, "__dict__", {}))
        state = super().__new__(cls, *fields._replace(exchange=exchange))
        state.__dict__ = vars(exchange)
        return state

    @classmethod
    def _make(cls, iterable: Iterable[Any]) -> "State":  # type: ignore[override]
        return cls(*iterable)

    @property
    def tables(self) -> dict[str, jax.Array]:
        """The tables `[N, R, …]` of the consensus rule, by name."""
        fields = {name: getattr(self, field) for name, field in _FIELD_OF_TABLE.items()}
        return {name: table for name, table in {**fields, **self.other_tables}.items() if table is not None}

    def with_tables(self, tables: Mapping[str, jax.Array]) -> "State":
        """Return the state with these tables in place of its own."""
        other_tables = dict(tables)
        fields = {field: other_tables.pop(name, None) for name, field in _FIELD_OF_TABLE.items()}
        return self._replace(**fields, other_tables=other_tables)

    def mark_seen(self, rows: jax.Array | slice, count: int) -> Any:
        """Return the `s.seen` of a rule for the `count` examples in `rows`."""
        if self.rows_unseen is None:
            return np.ones((count, 1), bool)
        return ~self.rows_unseen[..., rows, None]

    def _replace(self, **changes: Any) -> "State":
        attributes = {name: changes.pop(name, getattr(self, name)) for name in State.__annotations__}
        state = super()._replace(**changes)
        vars(state).update(attributes)
        return state

    def tree_flatten_with_keys(self) -> tuple[list[tuple[Any, Any]], tuple[str, ...]]:
        """Return the attributes and their names, for JAX."""
        values = {name: getattr(self, name) for name in (*self._fields, *State.__annotations__)}
        if isinstance(self.exchange, _Exchange):
            values["exchange"] = tuple(self.exchange)
        return [(jax.tree_util.GetAttrKey(name), value) for name, value in values.items()], tuple(values)

    @classmethod
    def tree_unflatten(cls, names: tuple[str, ...], values: Any) -> "State":
        """Make a state from the attributes of these names, for JAX."""
        return cls(*values[: len(cls._fields)])._replace(**dict(zip(names, values, strict=True)))
