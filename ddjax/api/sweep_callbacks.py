"""A user's callbacks in a sweep, whose runs overlap in time."""

import threading
from collections.abc import Callable, Sequence
from typing import Any

from ddjax.errors import InputError
from ddjax.experiments.runner import Callback, MetricsLogger, RunState
from ddjax.storage.changes.column_writers import (
    WatchedCallback,
    identify_callbacks,
)
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.tables import show_values_as_run


class _SettingsLogger(MetricsLogger):
    """Callback that passes the name and the settings of a sweep's run to a function, together with the metrics."""

    def __init__(self, function: Callable[[dict[str, Any]], Any], run: SweepRun):
        super().__init__(lambda metrics: function(self._settings | metrics))
        self._run = run

    def on_start(self, run: RunState) -> None:
        values = show_values_as_run(self._run.values, run.experiment.record.list_used().decisions)
        self._settings = {"cell": self._run.name}
        self._settings |= {name: values[name] for name in self._run.values if values[name] is not None}


class _Serialized(Callback):
    """Callback that passes each event on while it holds a lock; `closes` says whether that includes `close`."""

    def __init__(self, callback: Callback, lock: Any, closes: bool):
        self._callback, self._lock, self._closes = callback, lock, closes
        for event in (name for name in vars(Callback) if name.startswith("on_")):
            setattr(self, event, self._serialize(getattr(callback, event)))

    def _serialize(self, method: Callable[[RunState], Any]) -> Callable[[RunState], Any]:
        def call(run: RunState) -> Any:
            try:
                with self._lock:
                    return method(run)
            except Exception as error:  # of any type, from the user's code
                raise RuntimeError(f"a callback raised {type(error).__name__}: {error}") from error

        return call

    def close(self) -> None:
        with self._lock:
            if self._closes:
                self._callback.close()


class SweepCallbacks:
    """Factory of the callbacks of each run, as `ddjax.sweep` describes them; no two of their calls overlap."""

    def __init__(self, callbacks: Sequence[Any]):
        if not isinstance(callbacks, list | tuple) or not all(
            issubclass(item, Callback) if isinstance(item, type) else isinstance(item, Callback) or callable(item)
            for item in callbacks
        ):
            kinds = "functions, or of subclasses or instances of ddjax.Callback"
            raise InputError(f"callbacks takes a list of {kinds}, got {callbacks!r}")
        self._callbacks = callbacks
        self._lock = threading.RLock()
        self.codes = identify_callbacks(callbacks)

    def __call__(self, run: SweepRun) -> list[Callback]:
        """Return the callbacks of a run."""

        def adapt(position: int, item: Any) -> Callback:
            if position not in self.codes:
                return _Serialized(_SettingsLogger(item, run), self._lock, closes=True)
            is_class = isinstance(item, type)
            callback = WatchedCallback(item() if is_class else item, self.codes[position])
            return _Serialized(callback, self._lock, closes=is_class)

        with self._lock:
            return [adapt(position, item) for position, item in enumerate(self._callbacks)]

    def close(self) -> None:
        """Close the instances, which all runs have shared."""
        for item in self._callbacks:
            if isinstance(item, Callback):
                item.close()
