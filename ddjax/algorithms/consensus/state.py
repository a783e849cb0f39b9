"""The state of `distillation` between rounds."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from ddjax.types import Device, MixerState

_FIELD_OF_TABLE = {"z": "estimate", "previous": "previous"}


class State(NamedTuple):
    """State of distillation between rounds.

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
        rule does not ask.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    estimate: jax.Array | None
    previous: jax.Array | None
    mixer: MixerState
    exchange: tuple[MixerState, ...] = ()
    other_tables: Mapping[str, jax.Array] = {}
    other_mixers: tuple[MixerState, ...] = ()
    rows_unseen: jax.Array | None = None

    @property
    def tables(self) -> dict[str, jax.Array]:
        """The tables `[N, R, …]` of the consensus rule, by name."""
        fields = {name: getattr(self, field) for name, field in _FIELD_OF_TABLE.items()}
        return {name: table for name, table in {**fields, **self.other_tables}.items() if table is not None}

    def with_tables(self, tables: Mapping[str, jax.Array]) -> State:
        """Return the state with these tables in place of its own."""
        other_tables = dict(tables)
        fields: dict[str, Any] = {field: other_tables.pop(name, None) for name, field in _FIELD_OF_TABLE.items()}
        return self._replace(**fields, other_tables=other_tables)

    def mark_seen(self, rows: jax.Array | slice, count: int) -> Any:
        """Return the `s.seen` of a rule for the `count` examples in `rows`."""
        if self.rows_unseen is None:
            return np.ones((count, 1), bool)
        return ~self.rows_unseen[..., rows, None]
