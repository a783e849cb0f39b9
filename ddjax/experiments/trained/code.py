"""Check that a user's models compute what they computed when a stored run was trained."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ddjax.backend.fingerprints import join_fingerprints
from ddjax.data.labels import join_names
from ddjax.data.preprocessing.pretrained import list_encoders
from ddjax.errors import InputError
from ddjax.experiments.construction import traces
from ddjax.experiments.construction.customization import Customization
from ddjax.experiments.options.extensions import include_digests
from ddjax.experiments.options.objects import list_code
from ddjax.experiments.options.settings import Settings
from ddjax.experiments.storage.code_changes import compare_code, is_confirmed, offer_confirmation, read_record
from ddjax.experiments.storage.trace_changes import TRACES
from ddjax.registry import BoundSpec, NamedObject


def match_trained_model(model: NamedObject, config: Mapping[str, Any]) -> bool | None:
    """Return whether a model has the fingerprint that a `config.json` records; `None` if that cannot be decided."""
    name = model.entry.name
    record = config.get(TRACES, {})
    stored = record.get("objects", {}).get(f"{model.registry.kind} {name}")
    flags = config["flags"]
    has_views = flags["feature_views"] > 1 or list_encoders(config["data"]["inputs"])
    if not stored or has_views or record["versions"] != traces.list_versions(record["versions"]):
        return None
    metadata = config["data"]
    inputs = metadata["inputs"]
    shape = tuple(inputs["shape"])
    options = {"activation": flags["activation"], "convolution": "native", "next_token": "next_token" in inputs}
    custom = Customization.from_metadata(metadata)
    architecture = BoundSpec(name, [model]), (0, 1)
    with traces.hide_hardware(Settings(precision="float64" if flags["precision"] == "float64" else "float32")):
        try:
            constructor = custom.build_model(architecture, shape, metadata["outputs"], inputs["tokens"], options)
        except InputError:  # which is raised again if the model is used
            return None
        fingerprint = join_fingerprints([traces.fingerprint_model(constructor, shape)])
    return fingerprint.matches(stored) if fingerprint.is_complete else None


def warn_of_changed_model(
    model: NamedObject, match: bool | None, config: Mapping[str, Any], say: Callable[[str], None]
) -> None:
    """Tell the user about a change; if the `match` of the fingerprints is unknown, compare a passed model's source."""
    name = model.entry.name
    if match is False:
        say(f"the code of {name} differs from the code with which the run was trained")
    if match is not None or not model.digest:
        return
    for code in list_code({"models": BoundSpec(name, [model])}):
        verdict = compare_code(code, read_record(code, config), "since the run", tolerates_opaque=True)
        if verdict.refusal:
            differs = "may differ" if verdict.is_doubtful else "differs"
            say(f"the code of {name} {differs} from the code with which the run was trained")
        elif verdict.warning:
            say(verdict.warning)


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
