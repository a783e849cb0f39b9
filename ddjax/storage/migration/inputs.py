"""Comparison of the data and the graph of a stored run with what this version reads from the same sources.

Corrections of readers have no rule of their own; the stored digest of the data and the graph is compared with today's.
The old readers can then be deleted. A report reads the data again only for the kinds of sources that were ever misread.
"""

import dataclasses
import json
import math
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ddjax.data.dataset import Dataset
from ddjax.data.digests import digest_files, digest_path, is_hidden, list_hashed_files
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.quadratics import DEPENDS_ON_PROCESSOR
from ddjax.data.references import find_test_inputs
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import build_experiment, current_input_digest, current_metadata
from ddjax.experiments.construction.inputs import file_digests, load_device_dataset, privacy_level
from ddjax.experiments.construction.rules import imply_again
from ddjax.settings.fields import Deferred, Role, builtin_fields
from ddjax.settings.record import Record
from ddjax.settings.settings import Settings
from ddjax.simulation import Checkpoints
from ddjax.storage.migration.origins import ORIGIN, read_origin
from ddjax.storage.stored_settings import list_requested_flags

_SOURCES = "dataset", "target_column", "partition", "reference_dataset", "topology"
_DEFECTS = re.compile("number the rows|unique identifiers|only in capitalization|far from all other numbers")
_GUESSES = re.compile("read with|counts as missing|are predicted as numbers|identifies the rows")
_GUESSES_OF_14 = re.compile("whole-number targets are read as classes|identifies the rows")


def list_file_digests(config: Mapping[str, Any]) -> dict[str, str]:
    """Return path → digest for the files that a run has read; an unchanged folder gets today's digest.

    Until 0.5, the digest of a folder covered its hidden files. Until 0.11, it had backslashes on Windows.
    """
    digests = dict(config["data"].get("files", {}))
    release = read_origin(config, config["flags"]).defaults
    if ORIGIN not in config or (release > 5 and os.name != "nt"):
        return digests
    for path in filter(os.path.isdir, digests):
        root, files = list_hashed_files(path)
        names = [file.relative_to(root) for file in sorted(files)]
        hashed = {str(name): root / name for name in names if release <= 5 or not is_hidden(name)}
        if digests[path] == digest_files(hashed):
            digests[path] = digest_path(path)
    return digests


def identify_sources(config: Mapping[str, Any]) -> tuple:
    """Return a key that is equal for the runs that read the same sources in the same way."""
    return config["revision"], *map(config["flags"].get, _SOURCES)


def is_read_differently(config: Mapping[str, Any], settings: Record) -> bool:
    """Return whether a stored run's `settings` now give other data or another graph, although no file has changed.

    Raises:
      InputError: this version refuses the data or the graph.
    """
    data = config["data"]
    if "digest" not in data or DEPENDS_ON_PROCESSOR in data["inputs"]:
        return False
    numbers = {name: config["flags"][name] for name, x in vars(settings).items() if isinstance(x, Deferred)}
    settings = dataclasses.replace(settings, **numbers)
    if not {*file_digests(settings).values()} <= {*list_file_digests(config).values()}:
        return False
    return current_input_digest(settings) != data["digest"]


def is_divided_differently(config: Mapping[str, Any], settings: Record, metadata: Mapping[str, Any]) -> bool:
    """Return whether the devices of a stored run had other examples than they have by today's `metadata`.

    Until 0.15, a record had no digest of its holdings. It then shows them only by their statistics, and by whether the
    release let the reference set take inputs of the test set. The `data` of an unfinished run in a sweep are empty.
    """
    data = config["data"]
    if "holdings" in data:
        return data["holdings"] != metadata["holdings"]
    skews = data.get("label_skew"), metadata["label_skew"]
    if None not in skews and not math.isclose(*skews, rel_tol=1e-6):
        return True
    sizes = {name: data.get("examples", {}).get(name) for name in ("private_least", "private_most", "private_test")}
    if any(size not in (None, metadata["examples"].get(name)) for name, size in sizes.items()):
        return True
    is_drawn = metadata["reference"]["source"] == "the training data" and settings.evaluate_on != "training"
    is_fixed = index_file(settings.partition) or privacy_level(settings) or settings.audit
    if config["revision"] >= 15 or is_fixed or not is_drawn:
        return False
    dataset = load_device_dataset(settings)
    return bool(find_test_inputs(dataset, dataset.x_test).any())


def is_divided_differently_now(config: Mapping[str, Any], settings: Record) -> bool:
    """Do what `is_divided_differently` does for a run that is not built; false for changed or missing data."""
    numbers = {name: config["flags"][name] for name, x in vars(settings).items() if isinstance(x, Deferred)}
    try:
        settings = dataclasses.replace(settings, **numbers)
        metadata = current_metadata(settings)
    except InputError, OSError:
        return False
    has_same_data = config["data"].get("digest", metadata["digest"]) == metadata["digest"]
    return has_same_data and is_divided_differently(config, settings, metadata)


def is_misread(config: Mapping[str, Any]) -> bool:
    """Do what `is_read_differently` does from a record alone, for the kinds of sources that were ever misread.

    The result is false if the sources are gone, or need the user's code.
    """
    if not _may_be_misread(config):
        return False
    flags = config["flags"]
    try:
        if flags["dataset"].startswith("tfds:"):
            from ddjax.extensions.readers.tfds.locations import locate_dataset

            locate_dataset(flags["dataset"].removeprefix("tfds:"), flags["data_dir"], prepares=False)
        return is_read_differently(config, _restore_settings(config))
    except InputError, OSError:
        return False


def _may_be_misread(config: Mapping[str, Any]) -> bool:
    """Return whether a run's sources are on this disk, and had a defect or were more than a plain table until 0.8."""
    flags = config["flags"]
    data = config["data"]
    files = [Path(path).expanduser() for path in data.get("files", ())]
    is_remote = any("://" in text for text in (flags["data_dir"], *data.get("files", ())))
    if is_remote or not (_has_noted_defects(config) or read_origin(config, flags).defaults <= 8):
        return False
    if _has_noted_defects(config):
        return bool(files)
    has_texts = any(column["kind"] != "number" for column in data.get("columns", ()))
    is_plain_table = len(files) == 1 and files[0].suffix == ".csv" and data.get("columns") and not has_texts
    return flags["dataset"].startswith("tfds:") or "owners" in data or bool(files and not is_plain_table)


def _has_noted_defects(config: Mapping[str, Any]) -> bool:
    """Return whether an earlier run has noted a defect of its data, or a guess, that is now treated differently."""
    data = config["data"]
    notes = " ".join([*data.get("notes", ()), *(column.get("why", "") for column in data.get("columns", ()))])
    if config["revision"] <= 12 and (data.get("duplicates") or _DEFECTS.search(notes)):
        return True
    if config["revision"] == 14:
        return bool(_GUESSES_OF_14.search(notes))
    return config["revision"] <= 13 and bool(_GUESSES.search(notes))


def examine_dataset(config: Mapping[str, Any], has_defect: Callable[[Dataset], bool]) -> bool:
    """Apply a test to the dataset of a stored run; the result is true if that dataset cannot be read again."""
    if not config["data"].get("files") or any("://" in path for path in config["data"]["files"]):
        return config["flags"]["dataset"] != "digits"
    try:
        return has_defect(load_device_dataset(_restore_settings(config)))
    except InputError, OSError:
        return True


def _restore_settings(config: Mapping[str, Any]) -> Record:
    fields = builtin_fields(Settings)
    names = [name for name, field in fields.items() if field.role is not Role.OUTPUT and name != "include"]
    flags = list_requested_flags(config)
    return imply_again(Record(**{name: flags[name] for name in names if flags[name] != fields[name].default}))


def recover_metadata(config: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Read the data of a run of the first format again, because its record has no metadata.

    Raises:
      InputError: the data are gone, or the models in the run's checkpoint no longer get their scores on them.
    """
    settings = _restore_settings(config)
    with execution.precision_scope(settings):
        experiment = build_experiment(settings)
        Checkpoints(folder / "checkpoints").restore(experiment.simulation)
    return json.loads(json.dumps(experiment.facts))
