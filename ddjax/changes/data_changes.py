"""Changes of data that no digest of a file shows: the files that a table names, and the datasets of libraries."""

from collections.abc import Mapping
from typing import Any

from ddjax.changes.code_changes import is_confirmed, offer_confirmation
from ddjax.data import find_dataset
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import current_input_digest
from ddjax.registry import bound_objects
from ddjax.settings.record import Record
from ddjax.settings.usage import required_datasets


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
