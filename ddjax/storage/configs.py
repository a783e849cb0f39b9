"""The one reader of a run's `config.json`, which gives it the meaning of this version of ddjax."""

from pathlib import Path
from typing import Any

from ddjax.errors import InputError
from ddjax.experiments.file_names import CONFIG, PLAN
from ddjax.storage.migration.runs import load_stored_config, upgrade_config
from ddjax.storage.publishing import add_data_digests, read_data_digests


class NoRunError(InputError):
    """A folder has no readable record of a run."""


def read_config(folder: Path) -> dict[str, Any]:
    """Read and migrate the record of the run in a folder.

    Raises:
      InputError: the folder holds no run, its record is damaged, or a later release wrote it.
    """
    try:
        return add_data_digests(upgrade_config(load_stored_config(folder)), read_data_digests(folder))
    except InputError:
        raise
    except ValueError, KeyError, TypeError, AttributeError:
        reason = "it holds a sweep, whose runs are in cells/NAME" if holds_sweep(folder) else f"no readable {CONFIG}"
        raise NoRunError(f"{str(folder)!r} holds no run ({reason})") from None


def holds_run(folder: Path) -> bool:
    """Return whether a folder has the record of a run, which may be damaged."""
    return (folder / CONFIG).exists()


def holds_sweep(folder: Path) -> bool:
    """Return whether a folder has the plan of a sweep or a study, which may be damaged."""
    return (folder / PLAN).exists()
