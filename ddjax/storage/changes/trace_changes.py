"""Compares the fingerprints of a user's objects, as `CodeTracer.record` holds them, with those of stored work."""

import itertools
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from typing import Any, NamedTuple

from ddjax.backend.hashing.fingerprints import Fingerprint, hash_text
from ddjax.errors import InputError
from ddjax.settings.objects import list_code, list_included_files
from ddjax.settings.record import Record
from ddjax.storage.changes.round_traces import list_labels_in_round
from ddjax.storage.changes.traces import has_only_traced_components, list_traced_uses, list_versions

TRACES = "traces"  # key of `config.json` and of `sweep.json`
TraceRecord = Mapping[str, Any]


class TraceComparison(NamedTuple):
    """What the fingerprints say about a user's objects, by their labels.

    Attributes:
      equal: the objects that compute what they computed for the stored work.
      changed: label → a digest of today's fingerprints, for the objects that compute something else.
      unclear: the objects whose fingerprints differ, possibly only because of an upgrade.
      flags: name → digest of today's value, for the absl flags that the code reads and that have changed.
      round: a digest of today's fingerprints of the rounds that compute something else; empty if there are none.
    """

    equal: AbstractSet[str] = frozenset()
    changed: Mapping[str, str] = {}
    unclear: AbstractSet[str] = frozenset()
    flags: Mapping[str, str] = {}
    round: str = ""


def trace_or_warn(trace: Callable[[], TraceRecord], warn: Callable[[str], None]) -> TraceRecord:
    """Call a function that builds and traces a stored run; finished work stays usable even if its data are gone."""
    try:
        return trace()
    except InputError as error:
        warn(f"your code is compared only by its source, because a stored run cannot be built: {error}")
        return {}


def compare_traces(pairs: Iterable[tuple[TraceRecord, TraceRecord]], runs: Iterable[Record]) -> TraceComparison:
    """Compare stored records with today's, for the objects of these `runs`; today's record of a run may be empty."""
    runs = [*runs]
    labels = {use.label for settings in runs for use in list_traced_uses(settings)}
    equal = set[str]()
    undecided = set[str]()
    unclear = set[str]()
    changed: dict[str, str] = {}
    flags: dict[str, str] = {}
    rounds = []
    for stored, present in pairs:
        is_equal = _compare_rounds(stored, present)
        if is_equal is False:
            rounds.append(present["round"]["fingerprint"])
        (equal if is_equal else undecided).update(stored.get("round", {}).get("contains", ()))
        earlier_flags = stored.get("flags", {})
        flags |= {name: x for name, x in present.get("flags", {}).items() if earlier_flags.get(name, x) != x}
        for label in filter(labels.__contains__, stored["objects"]):
            if label not in present.get("objects", ()):
                undecided.add(label)
                continue
            fingerprints = _pair_fingerprints(label, present, stored)
            is_comparable = _are_comparable(stored, present) and stored["versions"] == list_versions(stored["versions"])
            if all(new.matches(old) for new, old in fingerprints):
                (equal if is_comparable and _is_conclusive(label, present, stored) else undecided).add(label)
            elif is_comparable:
                changed[label] = hash_text((changed.get(label), [new for new, _ in fingerprints]))
            else:
                unclear.add(label)
    equal -= undecided | unclear | changed.keys()
    if all(_decides_included_files(settings, equal | changed.keys()) for settings in runs):
        equal |= {file.label for settings in runs for file in list_included_files(settings.include)}
    return TraceComparison(equal, changed, unclear, flags, hash_text(rounds) if rounds else "")


def _compare_rounds(stored: TraceRecord, present: TraceRecord) -> bool | None:
    """Return whether the rounds of two records compute the same; `None` if their traces cannot show that."""
    if "round" not in stored or "round" not in present or not _are_comparable(stored, present):
        return None
    if stored["round"]["context"] != present["round"]["context"]:
        return None
    fingerprint = Fingerprint(*present["round"]["fingerprint"])
    if not fingerprint.matches(stored["round"]["fingerprint"]):
        return False
    return True if fingerprint.is_complete else None


def match_traces(name: str, first: Iterable[TraceRecord], second: Iterable[TraceRecord]) -> bool | None:
    """Return whether the object with this name computes the same in two folders; `None` if that is unknown."""
    matches = []
    for a, b in itertools.product(first, second):
        labels = [label for label in a["objects"].keys() & b["objects"].keys() if label.endswith(f" {name}")]
        for label in labels if _are_comparable(a, b) else ():
            if _is_conclusive(label, a, b):
                matches.append(all(new.matches(old) for new, old in _pair_fingerprints(label, a, b)))
    return any(matches) if matches else None


def _pair_fingerprints(label: str, first: TraceRecord, second: TraceRecord) -> list[tuple[Fingerprint, Fingerprint]]:
    """Pair the fingerprints of an object for the fixed size, and for each real size that both records have."""
    a, b = ({"": record["objects"][label], **record.get("sized", {}).get(label, {})} for record in (first, second))
    return [(Fingerprint(*a[size]), Fingerprint(*b[size])) for size in a if size in b]


def _is_conclusive(label: str, first: TraceRecord, second: TraceRecord) -> bool:
    """Return whether equal fingerprints mean equal results; a metric of whole test sets needs one for their size."""
    pairs = _pair_fingerprints(label, first, second)
    needs_size = any(label in record.get("set_metrics", ()) for record in (first, second))
    return all(fingerprint.is_complete for fingerprint, _ in pairs) and (len(pairs) > 1 or not needs_size)


def _are_comparable(first: TraceRecord, second: TraceRecord) -> bool:
    """Return whether the same code would have the same fingerprints in both records."""
    packages = first["versions"].keys() & second["versions"].keys()
    is_upgraded = any(first["versions"][package] != second["versions"][package] for package in packages)
    return first["context"] == second["context"] and not is_upgraded


def _decides_included_files(settings: Record, decided: AbstractSet[str]) -> bool:
    """Return whether a run takes nothing from its included files but objects whose labels are `decided`."""
    passed = {code.label for code in list_code(vars(settings))}
    included = {*(use.label for use in list_traced_uses(settings)), *list_labels_in_round(settings)} - passed
    return bool(decided) and included <= decided and has_only_traced_components(settings.include)
