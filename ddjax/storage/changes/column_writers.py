"""The callbacks that have written columns of stored results, whose code must stay the same while the work continues."""

import collections
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ddjax.backend.hashing.identity import identify
from ddjax.experiments.runner import Callback, RunState
from ddjax.settings.objects import Code
from ddjax.storage.changes.code_changes import check_code
from ddjax.storage.changes.trace_changes import TraceComparison

CALLBACKS = "callbacks"  # key of `config.json`, and of a run in the checkpoint of a sweep


def identify_callbacks(callbacks: Sequence[Any]) -> dict[int, Code]:
    """Return position → code for the instances and subclasses of `Callback`; a function cannot write a column."""
    counts = collections.Counter[str]()
    codes = {}
    for position, item in enumerate(callbacks):
        kind = item if isinstance(item, type) else type(item)
        if issubclass(kind, Callback):
            counts[kind.__name__] += 1
            number = counts[kind.__name__]
            codes[position] = Code("callback", kind.__name__ + (f" {number}" if number > 1 else ""), identify(item))
    return codes


class WatchedCallback(Callback):
    """A user's `callback`, which leaves the identity of its `code` in the run's records once it writes a column."""

    def __init__(self, callback: Callback, code: Code):
        self.code = code
        self._callback = callback
        for event in (name for name in vars(Callback) if name[0] != "_" and name != "on_evaluation"):
            setattr(self, event, getattr(callback, event))

    def on_evaluation(self, run: RunState) -> bool | None:
        """Call the callback, and compare the last row before and after."""
        before = dict(run.rows[-1])
        answer = self._callback.on_evaluation(run)
        run._callbacks.setdefault(self.code.label, None)
        if any(value is not before.get(name) for name, value in run.rows[-1].items()):
            run._callbacks[self.code.label] = self.code.identity.to_json()
        return answer


def record_callbacks(run: RunState) -> dict[str, Any]:
    """Return the entry with the identity of each callback that has written a column; it is empty if none has."""
    return {CALLBACKS: run._callbacks} if any(run._callbacks.values()) else {}


def check_callbacks(codes: Sequence[Code], configs: Iterable[Mapping[str, Any]], since: str) -> list[str]:
    """Compare today's callbacks with those that have written the columns of stored runs; return warnings.

    A callback may be left out. If a new one appears at the same time, it counts as an edit of the missing one.

    Raises:
      InputError: a callback has changed.
    """
    pairs: dict[tuple[Code, str], Any] = {}
    for stored in (config.get(CALLBACKS, {}) for config in configs):
        new = [code for code in codes if code.label not in stored]
        for label, record in stored.items():
            successors = [code for code in codes if code.label == label] or new
            pairs |= {(code, record["digest"]): record for code in successors if record}
    records = [(code, record) for (code, _), record in pairs.items()]
    return check_code(records, TraceComparison(), since, tolerates_opaque=True)
