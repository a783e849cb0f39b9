"""Comparison of the records in which files of `ddjax features` name their encoders."""

import os
from collections.abc import Mapping, Sequence
from typing import Any

from ddjax.errors import InputError
from ddjax.models.hub_files import Origin, TextOptions


def restore_origin(fields: Sequence[Any]) -> Origin:
    """Return the `Origin` whose fields were stored as JSON."""
    origin = Origin(*fields)
    digests = tuple((file, digest) for file, digest in origin.digests)
    return origin._replace(digests=digests, text_options=TextOptions(*origin.text_options))


def identify_encoders(source: Mapping[str, Any]) -> list[list[str]]:
    """Return the name and the version of each encoder of some features; empty if their `source` has no record."""
    record = source.get("feature_extractor", {})
    if "model" not in record:
        return []
    encoders = []
    for model, fields in [(record["model"], record.get("origin")), *record.get("further", ())]:
        if not fields:
            encoders.append([model, record.get("include", "")])
            continue
        origin = restore_origin(fields)
        name = os.path.basename(origin.place) if os.path.isabs(origin.place) else origin.place  # a folder may move
        options = origin.prefix, origin.text_options.lowercases, origin.text_options.pools_prefix
        encoders.append([name, str((origin.revision, origin.digests, *options))])
    return encoders


def check_encoders(path: str, encoders: list[list[str]], counterpart: str, expected: list[list[str]]) -> None:
    """Raise `InputError` if the features in `path` and in its `counterpart` come from different encoders."""
    if not (encoders and expected) or encoders == expected:
        return
    names, expected_names = (" + ".join(name for name, _ in side) for side in (encoders, expected))
    if sorted(encoders) == sorted(expected):
        cause = f"the encoders of {counterpart} in another order, {names} instead of {expected_names}"
    elif names == expected_names:
        cause = f"features of another version or prefix of {names} than {counterpart}"
    else:
        cause = f"features of another encoder than {counterpart}, {names} instead of {expected_names}"
    raise InputError(f"{path} has {cause}; compute both with the same arguments of `ddjax features`")
