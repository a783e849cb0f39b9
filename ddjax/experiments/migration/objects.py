"""Comparison of a Python object with the hashes that commit bc3b1599 or an earlier release stored for it.

The *digest* of those releases covers the bytecode of libraries. Their *fingerprints* cover only the arguments of that
code, and so outlast most upgrades.
"""

from collections.abc import Callable, Mapping
from typing import Any

from ddjax.experiments.migration import code_digests
from ddjax.experiments.options.identity import BYTECODE
from ddjax.experiments.options.objects import Code
from ddjax.models import MODELS
from ddjax.models.pytorch.state import torch_state

FORMULA = "formula"  # the `Code.kind` of a function that a study has in the place of a number
# The beginning of a fingerprint's key in `config.json` → its function, from the narrowest to the widest.
_FINGERPRINTS = {
    "": code_digests.fingerprint_code,
    "configuration of the ": code_digests.fingerprint_configuration,
    "content of the ": code_digests.fingerprint_contents,
}


def list_earlier_labels(config: Mapping[str, Any]) -> list[str]:
    """Return the `Code.label` of each object for which a `config.json` has fingerprints."""
    return [*dict.fromkeys(key.rpartition(" of the ")[2] for key in config.get("code", {}))]


def read_earlier_record(label: str, config: Mapping[str, Any]) -> dict[str, Any]:
    """Collect what a `config.json` says about an object; its `digest` joins all hashes, and is empty if it has none."""
    pairs = [text.rpartition(":")[::2] for key in ("objects", "include") for text in config.get(key, "").split(",")]
    digest = next((digest for name, digest in pairs if label.endswith(f" {name}")), "")
    code = config.get("code", {})
    fingerprints = {prefix: code[prefix + label] for prefix in _FINGERPRINTS if prefix + label in code}
    return {
        "digest": digest + "".join(fingerprints.values()),
        "earlier_digest": digest,
        "fingerprints": fingerprints,
        "versions": config.get("versions", {}),
        "revision": config.get("revision", 0),
    }


def has_earlier_digest(code: Code, digest: str) -> bool:
    """Return whether an earlier release would give an object this digest, with today's Python and libraries."""
    function = code_digests.fingerprint_contents if code.kind == FORMULA else code_digests.digest_code
    return _compute_hash(function, code, 0) == digest


def has_earlier_fingerprints(code: Code, record: Mapping[str, Any]) -> bool:
    """Return whether an object has all fingerprints of a result of `read_earlier_record`."""
    stored = record["fingerprints"]
    return all(_compute_hash(_FINGERPRINTS[prefix], code, 1) == stored[prefix] for prefix in stored)


def is_incomparable(code: Code, record: Mapping[str, Any]) -> bool:
    """Return whether this process cannot repeat any of the stored hashes, even if the object is unchanged.

    Bytecode depends on the version of Python. Until ca758137, the hashes of a method also covered a guess of its
    operations.
    """
    identity = code.identity
    python = identity.versions["python"]
    if record["versions"].get("python", python) != python and (
        BYTECODE in identity.parts or not record["fingerprints"]
    ):
        return True
    is_method = code.kind == "algorithm" and any("method" in source.traits for source in identity.sources)
    return is_method and record["revision"] < 3


def _compute_hash(function: Callable[[Any], str], code: Code, position: int) -> str:
    """Hash one of the `Identity.sources`; return an empty text if that is impossible."""
    try:
        source = code.identity.sources[position]
        with torch_state():
            return function(code_digests.expose_contents(source) if code.kind == MODELS.kind else source)
    except Exception:  # of any type, from the user's objects
        return ""
