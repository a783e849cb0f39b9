"""Decides whether a Python object is the one with which a stored run was executed, also after upgrades.

A folder records a hash of each argument of an object, beside its digest. The arguments of a library's function are the
variables that it has captured, which an upgrade may add or rename. The digest alone could not tell that from another
learning rate.
"""

import os
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from ddjax.backend.hashing.fingerprints import hash_text
from ddjax.backend.hashing.identity import BYTECODE, OWN
from ddjax.backend.hashing.libraries import is_defined, shorten_name
from ddjax.errors import InputError
from ddjax.settings.objects import Code
from ddjax.storage.changes.trace_changes import TraceComparison

# The digests of the objects that the user declares unchanged. A digest holds for no later edit of its object.
_CONFIRMATION = "DDJAX_UNCHANGED"


class Verdict(NamedTuple):
    """Result of comparing an object with its record.

    Attributes:
      refusal: why the stored work must not continue with the object; empty if it may.
      warning: what the user should know if it continues.
      is_doubtful: whether the object may be unchanged despite the refusal.
    """

    refusal: str = ""
    warning: str = ""
    is_doubtful: bool = False


def read_record(code: Code, config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return what the content of a `config.json` records about an object; the `digest` is empty if that is nothing."""
    return config.get("identities", {}).get(code.label) or {"digest": _find_digest(code, config)}


def _find_digest(code: Code, config: Mapping[str, Any]) -> str:
    """Return the digest under which a record names an included file or an object."""
    pairs = [text.rpartition(":")[::2] for key in ("objects", "include") for text in config.get(key, "").split(",")]
    return next((digest for name, digest in pairs if name == code.name), "")


def list_recorded_digests(config: Mapping[str, Any]) -> dict[str, str]:
    """Return `Code.label` → the `digest` of its record, for all objects of a `config.json`."""
    return {label: record["digest"] for label, record in config.get("identities", {}).items()}


def check_code(
    records: Iterable[tuple[Code, Mapping[str, Any]]],
    traces: TraceComparison,
    since: str,
    tolerates_opaque: bool = False,
) -> list[str]:
    """Compare objects by their `traces` or, where these do not decide, with their records; return warnings.

    The other arguments are those of `compare_code`.

    Raises:
      InputError: an object has changed, or may have.
    """
    digests = dict(traces.changed)
    verdicts = {label: [_refuse(label, f"{since}, and computes something else")] for label in traces.changed}
    for name, digest in traces.flags.items():
        label = f"flag --{name}"
        verdicts[label] = [Verdict(f"the {label}, which your code reads, has changed {since}")]
        digests[label] = hash_text((name, digest))
    for code, record in records:
        if code.label in traces.equal and _list_upgrades(code, record).keys() <= {"ddjax"}:
            continue
        # This verdict comes first, because it can say where the change is.
        verdicts.setdefault(code.label, []).insert(0, _compare_record(code, record, since, tolerates_opaque))
        digests.setdefault(code.label, code.identity.digest)
    # Any other change also changes the round, and must not need a second confirmation.
    if traces.round and not any(verdict.refusal for group in verdicts.values() for verdict in group):
        verdicts["round"] = [Verdict(f"a round computes something else, so a value that it reads has changed {since}")]
        digests["round"] = traces.round
    warnings = []
    for label in verdicts:
        for verdict in verdicts[label]:
            verdict = _apply_confirmation(verdict, label, digests[label])
            if verdict.refusal:
                raise InputError(verdict.refusal)
            warnings.append(verdict.warning)
    for label in sorted(traces.unclear):
        warnings.append(f"the traced {label} has changed {since}; ddjax assumes that an upgrade is the only cause")
    return [*filter(None, dict.fromkeys(warnings))]


def compare_code(code: Code, record: Mapping[str, Any], since: str, tolerates_opaque: bool = False) -> Verdict:
    """Compare an object with its record.

    Args:
      code: the object.
      record: result of `read_record`.
      since: words for the time of the record, such as `since the run began`.
      tolerates_opaque: whether a value that cannot be hashed causes only a warning.
    """
    verdict = _compare_record(code, record, since, tolerates_opaque)
    return _apply_confirmation(verdict, code.label, code.identity.digest)


def is_confirmed(digest: str) -> bool:
    """Return whether the user has declared the object with this digest unchanged."""
    return digest in _list_confirmed()


def offer_confirmation(*digests: str) -> str:
    """Return the end of a refusal, which says how to declare the objects with these digests unchanged."""
    value = ",".join([*_list_confirmed(), *digests])
    return f"if it computes what it did before, set the environment variable {_CONFIRMATION}={value}"


def _apply_confirmation(verdict: Verdict, label: str, digest: str) -> Verdict:
    if not verdict.refusal:
        return verdict
    if is_confirmed(digest):
        return Verdict(warning=f"the {label} counts as unchanged, as {_CONFIRMATION} says")
    remedy = f"undo the change, or name a new folder; {offer_confirmation(digest)}"
    return verdict._replace(refusal=f"{verdict.refusal}; {remedy}")


def _compare_record(code: Code, record: Mapping[str, Any], since: str, tolerates_opaque: bool) -> Verdict:
    if not record["digest"]:
        return Verdict()
    if not code.identity.parts:
        imports = ", or a module that it imports," if "+" in code.identity.digest else ""
        is_same = code.identity.digest == record["digest"]
        return Verdict("" if is_same else f"the {code.label}{imports} has changed {since}")
    if "parts" not in record:
        return _doubt(code, since, "its record says too little for a comparison")
    verdict = _compare_identity(code, record, since)
    if code.identity.opaque and not verdict.refusal:
        reason = f"it uses an object of the type {code.identity.opaque}, which cannot be compared"
        warning = f"the {code.label} may have changed: {reason}"
        return Verdict(warning=warning) if tolerates_opaque else _doubt(code, since, reason)
    return verdict


def _compare_identity(code: Code, record: Mapping[str, Any], since: str) -> Verdict:
    upgrades = _list_upgrades(code, record)
    if code.identity.digest == record["digest"]:
        return _accept(code, upgrades)
    parts = code.identity.parts
    stored = record["parts"]
    ignores_bytecode = "python" in upgrades and BYTECODE in parts
    if ignores_bytecode:
        # The code that Python generates for a class differs too.
        common = {name for name in parts.keys() & stored.keys() if name != BYTECODE and "__" not in name}
        parts = {name: digest for name, digest in parts.items() if name in common or not name.startswith(OWN)}
        stored = {name: digest for name, digest in stored.items() if name in common or not name.startswith(OWN)}
    changed = _list_changed_parts(stored, parts) or _list_replaced(record["definitions"], code.identity.definitions)
    # Many commits have the same version, and ddjax's own functions may have moved between them.
    has_moved = any(name.startswith("ddjax.") for name in {*record["definitions"]} - {*code.identity.definitions})
    if (upgrades or has_moved) and not changed:
        return _accept(code, upgrades, "its own code" if ignores_bytecode else "")
    where = changed[-1].removeprefix(OWN) if changed else "its structure"
    if upgrades:
        return _doubt(code, since, f"it differs in {where}, and was stored with {_join(upgrades.values())}")
    is_unreleased = ".dev" in code.identity.versions.get("ddjax", "")  # many commits have such a version
    if is_unreleased and not any(name.startswith(OWN) for name in changed):
        return _doubt(code, since, f"it differs in {where}")
    return _refuse(code.label, f"{since} (in {where})")


def _list_changed_parts(stored: Mapping[str, str], parts: Mapping[str, str]) -> list[str]:
    """List the differences, except for the arguments that a library has only added, only removed, or renamed."""
    changed = [name for name in parts if stored.get(name, parts[name]) != parts[name]]
    added = {name: digest for name, digest in parts.items() if name not in stored}
    removed = {name: digest for name, digest in stored.items() if name not in parts}
    in_own_code = [name for name in (*added, *removed) if name.startswith(OWN)]
    new = [name for name, digest in added.items() if digest not in removed.values()]
    lost = [name for name, digest in removed.items() if digest not in added.values()]
    return changed or in_own_code or (new if lost else [])


def _list_replaced(stored: Collection[str], definitions: Collection[str]) -> list[str]:
    """List the functions and classes that have given way to a namesake in another module, although they still exist."""
    new = {shorten_name(name) for name in definitions if name not in stored}
    return [name for name in stored if name not in definitions and shorten_name(name) in new and is_defined(name)]


def _list_upgrades(code: Code, record: Mapping[str, Any]) -> dict[str, str]:
    """Return package → both versions in words, for each library of an object that had another version."""
    earlier = record.get("versions", {})
    return {
        package: f"{package} {earlier[package]} (now {version})"
        for package, version in code.identity.versions.items()
        if earlier.get(package, version) != version
    }


def _accept(code: Code, upgrades: Mapping[str, str], unchecked: str = "") -> Verdict:
    if not upgrades:
        return Verdict()
    origin = f"the {code.label} was stored with {_join(upgrades.values())}"
    if unchecked:
        return Verdict(warning=f"{origin}, so ddjax cannot check {unchecked}, and assumes that it is unchanged")
    return Verdict(warning=f"{origin}; its arguments are unchanged, but the new version may compute other numbers")


def _refuse(label: str, since: str) -> Verdict:
    return Verdict(f"the {label}, or a value that it reads, has changed {since}")


def _doubt(code: Code, since: str, reason: str) -> Verdict:
    return Verdict(f"the {code.label} may have changed {since}: {reason}", is_doubtful=True)


def _list_confirmed() -> list[str]:
    return os.environ.get(_CONFIRMATION, "").replace(",", " ").split()


def _join(texts: Collection[str]) -> str:
    return " and ".join(texts)
