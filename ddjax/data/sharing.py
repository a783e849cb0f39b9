"""Loading and hashing of data, done once for all runs of a sweep that need the same result (see `backend.memo`)."""

from pathlib import Path
from typing import Any

from ddjax.backend.memo import compute_once, is_computed, is_sharing
from ddjax.backend.remote import find_local_copy
from ddjax.data.dataset import Dataset
from ddjax.data.digests import digest_path, list_hashed_files
from ddjax.data.load import find_dataset, read_dataset
from ddjax.data.registry import DATASETS, ReadOptions

_PER_RUN = frozenset({"seed", "devices", "train", "partition", "whole_texts"})  # options that a reader seldom needs


def load_shared_dataset(spec: str, options: ReadOptions) -> Dataset:
    """Load a dataset, unless another run has loaded it with the same values of all options that its reader used.

    A file with its own test set, for example, is thus read once for all seeds and numbers of devices.
    """
    entry = find_dataset(spec)
    if not is_sharing() or entry.generated or entry in DATASETS.additions():  # these may read options in any way
        return compute_once((read_dataset, spec, options), lambda: read_dataset(spec, options))

    def identify(ignored: frozenset[str]) -> tuple:
        return read_dataset, spec, *(item for item in options._asdict().items() if item[0] not in ignored)

    patterns = compute_once(("ignored options", identify(_PER_RUN)), set[frozenset[str]])
    for ignored in [*patterns]:
        if is_computed(identify(ignored)):
            return compute_once(identify(ignored), lambda: read_dataset(spec, options))
    used = set()

    class RecordedOptions(ReadOptions):
        def __getattribute__(self, name: str) -> Any:
            used.add(name)
            return super().__getattribute__(name)

    dataset = read_dataset(spec, RecordedOptions(*options))
    patterns.add(_PER_RUN - used)
    return compute_once(identify(_PER_RUN - used), lambda: dataset)


def digest_shared_path(path: str | Path) -> str:
    """Return `digest_path(path)`; the files are read again only if their sizes or times have changed."""
    root = Path(find_local_copy(path)).expanduser()
    states = [(str(file), file.stat()) for file in list_hashed_files(root)[1] if file.is_file()]
    version = hash(tuple((name, state.st_size, state.st_mtime_ns, state.st_ctime_ns) for name, state in states))
    return compute_once((digest_path, str(root), version), lambda: digest_path(root))
