"""Check that a user's models compute what they computed when a run was trained."""

import contextlib
from collections.abc import Hashable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from ddjax.backend.hashing.fingerprints import Fingerprint, hash_text, join_fingerprints
from ddjax.data.encoder_records import list_encoders
from ddjax.data.labels import join_names
from ddjax.errors import InputError
from ddjax.experiments.construction.customization import Customization
from ddjax.models.build import Constructor
from ddjax.models.modules import is_converted
from ddjax.models.registry import ModelEntry
from ddjax.models.views import WHOLE_INPUT
from ddjax.registry import BoundSpec, NamedObject
from ddjax.settings.extensions import include_digests
from ddjax.settings.objects import identify_model, list_code
from ddjax.settings.record import Record
from ddjax.storage.changes import traces
from ddjax.storage.changes.code_changes import compare_code, is_confirmed, offer_confirmation, read_record
from ddjax.storage.changes.trace_changes import TRACES


class ModelGuard:
    """Refuses predictions of a user's model that no longer computes what the run has scored.

    Args:
      model: the model, with its identity at the time at which the run is opened.
      config: content of the run's `config.json`.
      has_just_trained: whether this process has just trained the run, so that the model is known to be the same.
    """

    def __init__(self, model: NamedObject, config: Mapping[str, Any], has_just_trained: bool):
        self._name = model.entry.name
        self._config = config
        self._parts = model.identity.parts if model.identity else {}
        self._fingerprint = _fingerprint_predictions(model, config)
        self._refusal = "" if has_just_trained else self._compare_with_record(model)
        self._accepted: set[Any] = set()

    def _compare_with_record(self, model: NamedObject) -> str:
        stored = _read_fingerprint(model, self._config, "predictions")
        if stored and self._fingerprint:
            return "" if self._fingerprint.matches(stored) else self._explain(self._fingerprint.digest)
        if (match := match_trained_model(model, self._config)) is not None:
            return "" if match else self._explain(hash_text(self._fingerprint))
        codes = list_code({"models": BoundSpec(self._name, [model])}) if model.digest else []
        verdicts = [
            compare_code(code, read_record(code, self._config), "since the run", tolerates_opaque=True)
            for code in codes
        ]
        return next((verdict.refusal for verdict in verdicts if verdict.refusal), "")

    def _explain(self, digest: str) -> str:
        if is_confirmed(digest):
            return ""
        return (
            f"the code of {self._name}, or a value that it reads, has changed since the run, so its predictions are "
            f"not those that were scored; undo the change; {offer_confirmation(digest)}"
        )

    def check(self, model: NamedObject, call: Hashable) -> None:
        """Raise `InputError` if the model has changed; JAX reads its variables again for each new kind of `call`."""
        if self._refusal:
            raise InputError(self._refusal)
        parts = identify_model(model.entry).parts.items() - self._parts.items()
        changes = frozenset(part for part in parts if part[0] != "object")  # the run has its own weights
        if (changes, call) in self._accepted:
            return
        if self._fingerprint:
            present = _fingerprint_predictions(model, self._config)
            has_changed = not (present and present.matches(self._fingerprint))
            digest = hash_text(present)
        else:
            has_changed = bool(changes)
            digest = hash_text(sorted(changes))
        if has_changed and (refusal := self._explain(digest)):
            raise InputError(refusal)
        self._accepted.add((changes, call))


def _build_constructor(model: NamedObject, config: Mapping[str, Any]) -> Constructor | None:
    """Build a JAX model as the run did; `None` if the run has feature views, or if the model cannot be built."""
    flags = config["flags"]
    metadata = config["data"]
    if not metadata or flags["feature_views"] > 1 or list_encoders(metadata["inputs"]):
        return None
    inputs = metadata["inputs"]
    options = {"activation": flags["activation"], "convolution": "native", "next_token": "next_token" in inputs}
    architecture = BoundSpec(model.entry.name, [model]), WHOLE_INPUT
    custom = Customization.from_metadata(metadata)
    try:
        return custom.build_model(architecture, tuple(inputs["shape"]), metadata["outputs"], inputs["tokens"], options)
    except InputError:  # which is raised again if the model is used
        return None


def _hide_hardware(config: Mapping[str, Any]) -> contextlib.AbstractContextManager[None]:
    precision = "float64" if config["flags"]["precision"] == "float64" else "float32"
    return traces.hide_hardware(Record(precision=precision))


def _fingerprint_predictions(model: NamedObject, config: Mapping[str, Any]) -> Fingerprint | None:
    """Trace what a JAX model computes in evaluation mode today; `None` for other models."""
    if is_converted(cast(ModelEntry, model.entry)):
        return None
    with _hide_hardware(config):
        constructor = _build_constructor(model, config)
        if not (constructor and constructor.behavior):
            return None
        fingerprint = traces.fingerprint_predictions(constructor, tuple(config["data"]["inputs"]["shape"]))
    return fingerprint if fingerprint.is_complete else None


def _read_fingerprint(model: NamedObject, config: Mapping[str, Any], kind: str) -> Sequence[Any] | None:
    """Return a model's stored fingerprint of this `kind`, unless other versions of the libraries have traced it."""
    record = config.get(TRACES, {})
    stored = record.get(kind, {}).get(f"{model.registry.kind} {model.entry.name}")
    return stored if stored and record["versions"] == traces.list_versions(record["versions"]) else None


def match_trained_model(model: NamedObject, config: Mapping[str, Any]) -> bool | None:
    """Return whether a model has the fingerprint that a `config.json` records; `None` if that cannot be decided."""
    if not (stored := _read_fingerprint(model, config, "objects")):
        return None
    with _hide_hardware(config):
        if not (constructor := _build_constructor(model, config)):
            return None
        fingerprint = traces.fingerprint_model(constructor, tuple(config["data"]["inputs"]["shape"]))
    return join_fingerprints([fingerprint]).matches(stored) if fingerprint.is_complete else None


def check_included_files(
    include: Sequence[str], matches: Sequence[bool | None], config: Mapping[str, Any], folder: Path
) -> None:
    """Refuse files that the run did not include, unless the `matches` of its models' fingerprints vouch for them."""
    of_features = config["data"]["inputs"].get("feature_extractor", {}).get("include", "")
    if matches and all(matches) and not of_features and traces.has_only_traced_components(include):
        return
    if config.get("objects") and not config["include"]:  # a file may define a model that was an object
        return
    strange = {*include_digests(include).split(",")} - {*config["include"].split(","), *of_features.split(","), ""}
    digests = dict(text.rpartition(":")[::2] for text in sorted(strange))
    if not all(map(is_confirmed, digests.values())):
        raise InputError(
            f"{join_names([*digests])} has changed since the run, or was not included in it; "
            f"{str(folder / 'models')!r} has the files of the run; {offer_confirmation(*digests.values())}"
        )
