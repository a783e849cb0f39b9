"""The choice of a reader for a pattern, or for a path whose suffix does not tell its format."""

from pathlib import Path

from ddjax.data.patterns import is_pattern
from ddjax.data.registry import DATASETS, FINDERS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers.formats import MEDIA, TYPED_TABLES, detect_format, is_table_name
from ddjax.extensions.readers.listings import list_folder
from ddjax.registry import Entry


def _find_reader(spec: str, options: ReadOptions) -> DatasetEntry | None:
    """Choose by the content; with a `file_medium`, only a reader of such files, one per example, will do."""
    if options.file_medium:
        listing = list_folder(options, spec)
        has_medium = listing.medium == options.file_medium and not any(map(is_table_name, listing.other_files))
        return DATASETS["images"] if has_medium else None
    if is_pattern(spec):
        return DATASETS["pattern"]
    path = Path(spec).expanduser()
    _refuse_separate_labels(spec, path)
    file_format = detect_format(path)
    if file_format in MEDIA:
        return DATASETS["images"]
    if file_format in TYPED_TABLES:
        return DATASETS["parquet"]
    if file_format == "npz" and path.is_dir():
        return DATASETS["npz_folder"]
    return DATASETS[file_format] if file_format else None


def _refuse_separate_labels(spec: str, folder: Path) -> None:
    """Raise `InputError` if inputs and labels are in files such as `X_train.txt` and `y_train.txt`, as in UCI HAR."""
    for labels in (*folder.glob("y_train.*"), *folder.glob("train/y_train.*")):
        if any(labels.parent.glob("[xX]_train.*")):
            raise InputError(
                f"{spec} has its labels in a file of their own, {labels.name}; load its files with NumPy, and save "
                "them in one .npz as x_train, y_train, x_test, y_test and, if there are subjects, owner"
            )


FINDERS.add(Entry("content", _find_reader))
