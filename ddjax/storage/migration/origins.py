"""The release that wrote a `config.json` or a `sweep.json`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.version import FORMAT, REVISION, __version__

ORIGIN = "origin"  # key under which a translated record has the fields of its `Release`
# A setting of today's `fedmd`. Flags without it are of the first format, whose `fedmd` was another algorithm.
_OF_SECOND_FORMAT = "distillation_epochs"


class Release(NamedTuple):
    """What a record says about the release that wrote it.

    Attributes:
      format: version of the format.
      defaults: `x` of the last release 0.x that had the defaults of the work, and read its data in the same way. Until
        0.12, runs that were added to a sweep got the defaults of the release that began it.
    """

    format: int
    defaults: int


def read_origin(record: Mapping[str, Any], flags: Mapping[str, Any]) -> Release:
    """Return the origin of a record with these settings of a run.

    Raises:
      InputError: a later release wrote the record.
    """
    if record.get("format", 0) > FORMAT:
        raise InputError(
            f"ddjax {record['versions']['ddjax']} stored this work; upgrade ddjax {__version__} to open it"
        )
    if ORIGIN in record:
        return Release(**record[ORIGIN])
    if "format" in record:
        return Release(record["format"], record["revision"])
    release = record.get("defaults_of", "0.5" if record.get("earlier_defaults", True) else "0.6")
    return Release(1 if has_first_format(flags) else 2, int(release.removeprefix("0.")))


def predates_corrections(record: Mapping[str, Any]) -> bool:
    """Return whether a release with fewer corrections wrote a record; a new sweep's empty plan counts as today's."""
    return record.get("revision", REVISION) < REVISION


def has_first_format(flags: Mapping[str, Any]) -> bool:
    """Return whether commit 442a648 stored these settings of a run; it recorded no number of its format."""
    return _OF_SECOND_FORMAT not in flags


def name_original(name: str, record: Mapping[str, Any]) -> str:
    """Return the name under which the file of a translated record is kept; empty if it needed no translation."""
    return Path(name).with_suffix(f".format{record[ORIGIN]['format']}.json").name if ORIGIN in record else ""
