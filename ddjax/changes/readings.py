"""Differences between how this version of ddjax interprets a dataset and how the version of a stored run did."""

from collections.abc import Mapping
from typing import Any

from ddjax.data.labels import join_names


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
      >>> from ddjax.changes.readings import changed_reading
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
