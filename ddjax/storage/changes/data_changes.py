"""Changes of data that no digest of a file shows: in named files, in libraries, or in how ddjax reads them."""

from collections.abc import Mapping
from typing import Any

from ddjax.data import find_dataset
from ddjax.data.labels import join_names
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import current_input_digest
from ddjax.registry import bound_objects
from ddjax.settings.record import Record
from ddjax.settings.usage import required_datasets
from ddjax.storage.changes.code_changes import is_confirmed, offer_confirmation


def may_hide_changes(settings: Record, config: Mapping[str, Any]) -> bool:
    """Return whether a stored run read data from a disk or with a user's code."""
    passed = {named.entry.name for named in bound_objects(settings.dataset) if named.digest}
    entries = [find_dataset(spec) for spec in required_datasets(settings) if spec not in passed]
    return "digest" in config["data"] and not all(entry.generated for entry in entries)


def check_stored_data(settings: Record, digest: str, since: str) -> None:
    """Read a run's data again, and raise `InputError` if they lack the stored `digest`; they may also be gone."""
    try:
        present = current_input_digest(settings).partition(",")[0]
    except OSError, InputError:
        return
    confirmation = present.removeprefix("data ")
    if present != digest.partition(",")[0] and not is_confirmed(confirmation):
        sources = " or ".join(required_datasets(settings))
        raise InputError(
            f"the examples of {sources} have changed {since}; restore them, or name a new folder; "
            f"{offer_confirmation(confirmation)}"
        )


def changed_reading(before: Mapping[str, Any], after: Mapping[str, Any]) -> str:
    """Describe the first input column, or the target, that ddjax now interprets differently than in a stored run.

    Args:
      before: metadata of a stored run (see `data.Metadata`).
      after: metadata of the same data as this version reads them.

    Returns:
      A phrase with the old and the new interpretation, such as
      `column 'day' was read as 48 categories (2024-01-01, …), and is now read as numbers around 19750`; empty if no
      interpretation has changed.

    Examples:
      >>> from ddjax.storage.changes.data_changes import changed_reading
      >>> column = {"name": "paid", "kind": "category", "categories": ["no", "yes"]}
      >>> changed_reading({"columns": [column]}, {"columns": [column | {"kind": "ignored"}]})
      "column 'paid' was read as 2 categories (no, yes), and is now read as no input"
    """
    new = _describe_columns(after)
    for name, old in _describe_columns(before).items():
        if old != new.get(name, "no column"):
            return f"{name} was read as {old}, and is now read as {new.get(name, 'no column')}"
    return ""


def _describe_columns(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Map each input column and the target to a phrase that says how it is interpreted, as in `numbers around 3`."""
    scaled = metadata.get("standardized", {})
    centres = scaled.get("inputs", {}).get("offset")
    place = 0
    meanings = {}
    for column in metadata.get("columns", ()):
        kind = column["kind"]
        categories = column["categories"]
        text = {"number": "numbers", "text": "text", "ignored": "no input"}.get(kind, "")
        if kind == "number" and isinstance(centres, list):
            text += f" around {centres[place]:.6g}"
        meanings[f"column {column['name']!r}"] = text or f"{len(categories)} categories ({join_names(categories)})"
        place += len(categories) if kind == "category" else kind == "number"
    if classes := metadata.get("classes"):
        return meanings | {"the target": f"{len(classes)} classes ({join_names(classes)})"}
    centre = scaled.get("targets", {}).get("offset")
    return meanings | {"the target": f"numbers around {centre[0]:.6g}" if centre else "numbers"}
