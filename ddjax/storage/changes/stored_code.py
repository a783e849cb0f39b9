"""The Python objects of a stored sweep, whose digests are part of the names of its runs, and can change in an upgrade.

The stored runs are first matched with the planned ones as if no object had changed, and the objects are then compared.
`sweep.json` records each object with the earlier digests that have passed this comparison.
"""

import collections
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ddjax.experiments.sweep_runs import SweepRun
from ddjax.settings.fields import Deferred
from ddjax.settings.objects import Code, list_code, list_included_files
from ddjax.storage.changes.code_changes import check_code, read_record
from ddjax.storage.changes.stored_traces import StoredTraces
from ddjax.storage.changes.trace_changes import TRACES, TraceRecord

FORMULA = "formula"  # the `Code.kind` of a function that a study has in the place of a number
_UNNAMED = re.compile(r"^formula [0-9a-f]{6}\b")  # the text of a function that has neither a name nor a source file


class StoredWork(NamedTuple):
    """What the folder of a sweep holds, by the names of its runs.

    Attributes:
      configs: the `config.json` of finished runs.
      checkpoints: the record in the checkpoint of each run that has one.
      finished: the finished runs.
      failed: the failed runs.
    """

    configs: Mapping[str, Mapping[str, Any]]
    checkpoints: Mapping[str, Any]
    finished: set[str]
    failed: set[str]


class StoredCode:
    """The objects of a sweep's runs, and what its folder knows about them.

    Args:
      plan: content of `sweep.json`; empty if the sweep is new.
      runs: the runs that this process has planned.

    Attributes:
      traces: the fingerprints of the objects.
    """

    def __init__(self, plan: Mapping[str, Any], runs: Sequence[SweepRun]):
        self._plan = plan
        self.traces = StoredTraces(plan)
        self._users = {code: run for run in runs for code in _list_run_code(run)}  # a run that uses each object
        self._successors = self._pair_digests()
        self._accepted: dict[Code, set[str]] = collections.defaultdict(set)

    def _pair_digests(self) -> dict[tuple[str, str], Code]:
        """Return name and stored digest → the object that now stands in that place."""
        stored = dict.fromkeys(
            item for values in self._plan.get("cells", {}).values() for item in _list_digests(values)
        )
        pairs = {(code.name, code.identity.digest): code for code in self._users if code.is_passed}
        unpaired = [code for key, code in pairs.items() if key not in stored]
        for name, digest in stored:
            candidates = [code for code in unpaired if code.name == name]
            if (name, digest) in pairs or not candidates:
                continue
            pairs[name, digest] = candidates[0]
            unpaired.remove(candidates[0])
        return {key: code for key, code in pairs.items() if key in stored}

    def translate(self, saved: Mapping[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Put the digests of today's objects into name → values of the stored runs."""
        return {name: self._translate_values(values) for name, values in saved.items()}

    def _translate_values(self, stored: dict[str, Any]) -> dict[str, Any]:
        values = dict(stored)
        for name, digest in self._successors.keys() & _list_digests(stored):
            code = self._successors[name, digest]
            if code.kind != FORMULA:
                values["include"] = values["include"].replace(f"{name}:{digest}", f"{name}:{code.identity.digest}")
                continue
            values["study_settings"] = values["study_settings"].replace(digest, code.identity.digest)
            text = self._users[code].values[name]
            if mask_formula(text) == mask_formula(values[name]):
                values[name] = str(text)
        return values

    def check(
        self,
        runs: Sequence[SweepRun],
        read_work: Callable[[], StoredWork],
        since: str,
        trace: Callable[[SweepRun], TraceRecord],
    ) -> list[str]:
        """Compare the objects with those of the stored work, and return warnings.

        Args:
          runs: the planned runs, with their stored names.
          read_work: function that reads the folder; it is called only if the runs have objects.
          since: as in `compare_code`.
          trace: function that returns today's fingerprints for a run.

        Raises:
          InputError: an object has changed, or may have.
        """
        if not self._users:
            return []
        work = read_work()
        records = {}
        for code, stored in self._list_records(runs, work):
            planned = self._find_planned(code)
            earlier = {planned["digest"], *planned.get("earlier", ())}
            is_known = stored["digest"] in earlier and "parts" in planned
            record = planned if is_known else stored
            self._accepted[code] |= earlier if is_known else {stored["digest"]}
            records[code, record["digest"]] = code, record
        begun = work.finished | work.checkpoints.keys()
        stored_runs = [run for run in runs if run.name in begun or run.name in self._plan.get("cells", ())]
        self.traces.retrace(stored_runs, work.configs, trace)
        return check_code(records.values(), self.traces.compare(stored_runs, begun, work.failed), since)

    def check_newer_plan(self, plan: Mapping[str, Any], runs: Sequence[SweepRun], since: str) -> list[str]:
        """Do what `check` does, for the objects that another process has added to `sweep.json` in the meantime."""
        compared = {record["label"] for record in self._plan.get("identities", ())}
        added = {record["label"]: record for record in plan.get("identities", ()) if record["label"] not in compared}
        records = [(code, added[code.label]) for code in self._users if code.label in added and code.kind != FORMULA]
        differing = [(code, record) for code, record in records if code.identity.digest != record["digest"]]
        return check_code(differing, self.traces.merge(plan, runs), since)

    def _list_records(self, runs: Sequence[SweepRun], work: StoredWork) -> Iterator[tuple[Code, Mapping[str, Any]]]:
        """Yield each object with each record with which it must agree."""
        configs, checkpoints, finished, failed = work
        repairable = {code for run in runs if run.name in failed for code in _list_run_code(run)}
        for run in runs:
            for code in _list_run_code(run):
                planned = self._find_planned(code)
                has_begun = run.name in finished or run.name in checkpoints
                # Only the plan records formulas, and tells included files of the same name apart.
                if code.kind == FORMULA or (has_begun and planned["digest"] and not code.identity.parts):
                    yield code, planned
                elif run.name in configs:
                    yield code, read_record(code, configs[run.name])
                elif run.name in checkpoints:
                    yield code, read_record(code, self._name_stored_object(code) | checkpoints[run.name])
                elif "parts" in planned:
                    # Another shard may be executing the run, unless the object has made runs fail.
                    is_replaced = code.is_passed and planned["digest"] != code.identity.digest
                    if run.name in finished or (is_replaced and code not in repairable):
                        yield code, planned

    def _find_planned(self, code: Code) -> Mapping[str, Any]:
        """Return the record of an object in `sweep.json`."""
        digest = self._find_stored_digest(code)
        for record in self._plan.get("identities", ()):
            if record["label"] == code.label and (record["digest"] == digest or not code.is_passed):
                return record
        return read_record(code, self._name_stored_object(code))

    def _find_stored_digest(self, code: Code) -> str:
        return next((digest for (_, digest), successor in self._successors.items() if successor == code), "")

    def _name_stored_object(self, code: Code) -> dict[str, Any]:
        """Return the digest that the plan's runs have for an object, in the form of a `config.json`."""
        return {"objects": f"{code.name}:{self._find_stored_digest(code)}"}

    def to_json(self) -> dict[str, Any]:
        """Return the entries of `sweep.json` that record the objects, after `check`."""
        records = []
        for code in self._users:
            earlier = self._accepted[code] - {code.identity.digest, ""}
            records.append({"label": code.label, **code.identity.to_json(), "earlier": sorted(earlier)})
        return {"identities": records, **self.traces.to_json()} if records else {}


def list_present_code(plan: Mapping[str, Any]) -> tuple[dict[str, str], list[TraceRecord]]:
    """Return label → digest for the objects with which a sweep was last continued, and the records of their traces.

    All runs of the sweep have passed a comparison with these objects, whatever digests the runs have recorded.
    """
    digests = {record["label"]: record["digest"] for record in plan.get("identities", ())}
    return digests, [*plan.get(TRACES, {}).values()]


def mask_formula(value: Any) -> Any:
    """Remove the digest from the text of an unnamed formula; return any other value unchanged."""
    return _UNNAMED.sub("formula", value) if isinstance(value, str) else value


def _list_run_code(run: SweepRun) -> list[Code]:
    formulas = {name: value for name, value in run.values.items() if isinstance(value, Deferred) and value.identity}
    objects = list_included_files(run.settings.include) + list_code(vars(run.settings))
    return objects + [Code(FORMULA, name, value.identity) for name, value in formulas.items()]


def _list_digests(values: Mapping[str, Any]) -> list[tuple[str, str]]:
    """List the names and digests of the files, objects and formulas in the values of a run."""
    objects = re.findall(r"([^,]+):([^,:]+)", values.get("include") or "")
    formulas = re.findall(r"(\w+)=([0-9a-f]{12})\b", values.get("study_settings") or "")
    return objects + formulas
