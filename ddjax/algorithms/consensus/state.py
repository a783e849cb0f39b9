"""The state of `distillation` between rounds."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.types import Device, MixerState

_FIELD_OF_TABLE = {"z": "estimate", "previous": "previous"}


class _Fields(NamedTuple):
    round: jax.Array
    devices: tuple[Device, ...]
    estimate: jax.Array | None
    previous: jax.Array | None
    mixer: MixerState
    exchange: tuple[MixerState, ...] = ()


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
        names = (*self._fields, *State.__annotations__)
        return [(jax.tree_util.GetAttrKey(name), getattr(self, name)) for name in names], names

    @classmethod
    def tree_unflatten(cls, names: tuple[str, ...], values: Any) -> "State":
        """Make a state from the attributes of these names, for JAX."""
        return cls(*values[: len(cls._fields)])._replace(**dict(zip(names, values, strict=True)))
