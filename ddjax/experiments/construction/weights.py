"""What the files of `--weights` say about the data on which their models were trained."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from safetensors import safe_open

from ddjax.data.encoder_records import check_encoders, identify_encoders
from ddjax.data.preprocessing.scaling import Scaling
from ddjax.errors import InputError
from ddjax.experiments.file_names import CONFIG


def describe_schema(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the schema of a run's models: the names of the input features, their scaling, and the output classes."""
    inputs = []
    for column in facts["columns"]:
        inputs += [f"{column['name']}={category}" for category in column["categories"]]
        if column["kind"] == "number":
            inputs.append(column["name"])
    schema = {"inputs": inputs, "scaling": facts["standardized"]["inputs"], "classes": facts["classes"]}
    if "marks_words" in facts["inputs"]:
        schema["marks_words"] = True
    if encoders := identify_encoders(facts["inputs"]):
        schema["encoders"] = encoders
    return schema


def read_schema(path: str) -> dict[str, Any] | None:
    """Return the schema (see `describe_schema`) that is stored with a file of weights; `None` if there is none."""
    file = Path(path).expanduser().absolute()
    with safe_open(file, "numpy") as content:
        metadata = content.metadata() or {}
    if "devices" not in metadata:
        return None
    try:
        if "schema" in metadata:
            return json.loads(metadata["schema"])
        return describe_schema(json.loads((file.parent.parent / CONFIG).read_text("utf-8"))["data"])
    except OSError, ValueError, KeyError:  # a file of an earlier version, outside the folder of its run
        return None


def read_scaling(paths: Iterable[str], shape: tuple[int, ...]) -> Scaling | None:
    """Return the scaling with which the weights in these files have seen inputs of this `shape`, if they record one.

    Raises:
      InputError: two files record different scalings.
    """
    records = {path: schema["scaling"] for path in paths if (schema := read_schema(path))}
    if not records:
        return None
    first, *further = records
    for path in further:
        if records[path] != records[first]:
            raise InputError(
                f"the weights in {first} and {path} learned from differently scaled inputs; "
                "take the files from one run, or choose a scaling with --standardize"
            )
    scaling = Scaling.restored(records[first])
    return scaling if scaling.offset.shape in ((), shape[-1:]) else None


def compare_inputs(path: str, stored: Mapping[str, Any], schema: Mapping[str, Any]) -> list[str]:
    """Return notes for the user on how the run's inputs differ from the training inputs of the loaded weights.

    `stored` describes the inputs of the weights in `path`, and `schema` those of the run (see `describe_schema`).

    Raises:
      InputError: an input feature is at a different position than in the data on which the weights were trained,
        or the inputs are the features of other encoders.
    """
    check_encoders("the dataset", schema.get("encoders", []), f"--weights={path}", stored.get("encoders", []))
    before = stored["inputs"]
    after = schema["inputs"]
    pairs = [(old, new) for old, new in zip(before, after, strict=False) if old != new]
    if shifted := [new for _, new in pairs if new in before]:
        name = shifted[0]
        raise InputError(
            f"--weights={path} learned from {name!r} as input {before.index(name) + 1}, but it is input "
            f"{after.index(name) + 1} in these data; give the table the columns and categories of that run, in order"
        )
    notes = [f"the weights in {path} learned from {old!r} where these data have {new!r}" for old, new in pairs[:1]]
    if stored.get("marks_words") != schema.get("marks_words"):
        notes.append(f"if {path} holds a linear model or an MLP, it learned from other features of texts")
    return notes
