"""The fingerprints of a sweep's objects, which `sweep.json` records for as few runs as show all of them.

`sweep.json` has the fingerprints of a few runs, and a repeated sweep builds these runs again. Only a build gives the
shapes with which an object is called.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from ddjax.experiments.sweep_runs import SweepRun
from ddjax.settings.objects import list_code
from ddjax.storage.changes.trace_changes import TRACES, TraceComparison, TraceRecord, compare_traces
from ddjax.storage.changes.traces import list_traced_uses


class StoredTraces:
    """The records of `CodeTracer` in a sweep's folder, and those that this process has made, by the name of a run."""

    def __init__(self, plan: Mapping[str, Any]):
        self._stored: Mapping[str, TraceRecord] = plan.get(TRACES, {})
        self._present: dict[str, TraceRecord] = {}

    def add(self, name: str, record: TraceRecord) -> None:
        """Take note of today's record for a run."""
        if record:
            self._present[name] = record

    def retrace(
        self,
        runs: Sequence[SweepRun],
        configs: Mapping[str, Mapping[str, Any]],
        trace: Callable[[SweepRun], TraceRecord],
    ) -> None:
        """Trace the recorded runs again; the `configs` of finished runs supply the records that `sweep.json` lacks."""
        recorded = {name: config[TRACES] for name, config in configs.items() if TRACES in config}
        if self._stored:
            covered = {size for record in self._stored.values() for size in _list_sizes(record)}
            recorded = {name: record for name, record in recorded.items() if not _list_sizes(record) <= covered}
        self._stored = {**_drop_repetitions(recorded), **self._stored}
        for run in runs:
            if run.name in self._stored:
                self.add(run.name, trace(run))

    def compare(self, runs: Sequence[SweepRun], begun: Collection[str], failed: Collection[str]) -> TraceComparison:
        """Compare the objects of stored `runs`, of which those with the names `begun` have results or checkpoints.

        Another shard may be executing any other run. Its objects may change only if they have made runs fail, or are
        registered.
        """
        if not self._stored:
            return TraceComparison()
        labels = {run.name: {use.label for use in list_traced_uses(run.settings)} for run in runs}
        repairable = {label for name in labels.keys() & failed for label in labels[name]}
        repairable |= {code.label for run in runs for code in list_code(vars(run.settings)) if not code.is_passed}
        repairable -= {label for name in labels.keys() & begun for label in labels[name]}
        protected = [run for run in runs if repairable.isdisjoint(labels[run.name])]
        # With a repaired model, the loss and the optimizer may get other shapes.
        names = [name for name in self._stored if repairable.isdisjoint(labels.get(name, ()))]
        code = {run.name: {code.label for code in list_code(vars(run.settings))} for run in runs}
        executed = {label for name in code.keys() & begun for label in code[name]}
        pairs = []
        for name in names:
            stored = dict(self._stored[name])
            if not code.get(name, set()) <= executed:  # its algorithm may be repaired
                stored.pop("round", None)
            pairs.append((stored, self._present.get(name, {})))
        comparison = compare_traces(pairs, (run.settings for run in protected))
        return comparison._replace(flags={}) if failed and not begun else comparison

    def merge(self, plan: Mapping[str, Any], runs: Sequence[SweepRun]) -> TraceComparison:
        """Adopt and compare the records that another process has added to `sweep.json` in the meantime."""
        added = {name: record for name, record in plan.get(TRACES, {}).items() if name not in self._stored}
        self._stored = {**self._stored, **added}
        pairs = [(record, self._present.get(name, {})) for name, record in added.items()]
        return compare_traces(pairs, (run.settings for run in runs if run.name in added))

    def to_json(self) -> dict[str, Any]:
        """Return the entry of `sweep.json`, after the comparison."""
        records = _drop_repetitions({**self._stored, **self._present})
        return {TRACES: records} if records else {}


def _list_sizes(record: TraceRecord) -> set[tuple[str, str]]:
    return {(label, size) for label, sizes in record.get("sized", {}).items() for size in sizes}


def _drop_repetitions(records: Mapping[str, TraceRecord]) -> dict[str, TraceRecord]:
    """Keep the first of the runs that have the same objects with the same digests, sizes and flags."""
    names: dict[str, str] = {}
    for name, record in records.items():
        digests = {label: digest for label, (digest, *_) in record["objects"].items()}
        if "round" in record:
            round = record["round"]
            digests["round"] = round["fingerprint"][0], round.get("contains"), round.get("variant")
        if digests or record.get("flags") or "unclear_flags" in record:
            names.setdefault(str([digests, sorted(_list_sizes(record)), record.get("flags")]), name)
    return {name: records[name] for name in names.values()}
