"""Lookup of datasets by name or by path."""

import contextlib
import numbers
import re
from pathlib import Path
from typing import Any

from ddjax.backend.exclusive import run_exclusively
from ddjax.backend.remote import as_url, find_local_copy
from ddjax.backend.text_files import COMPRESSED_SUFFIXES, check_not_special_file
from ddjax.data.as_given import pack_dataset
from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Splits
from ddjax.data.labels import check_classes
from ddjax.data.limits import report_memory_errors
from ddjax.data.patterns import is_pattern
from ddjax.data.preprocessing.resizing import resize_dataset
from ddjax.data.preprocessing.sentinels import check_arrays, refuse_masks
from ddjax.data.readers.memory import find_object_format, open_objects
from ddjax.data.registry import DATASETS, FINDERS, DatasetEntry, ReadOptions
from ddjax.errors import InputError, missing_file_error, unknown_name_error
from ddjax.registry import as_spec, bound_objects

# Functions that open files of other kinds, by the ending of the name.
_READERS = {
    ".arff": "scipy.io.arff.loadarff",
    ".dta": "pandas.read_stata",
    ".h5": "h5py.File",
    ".hdf5": "h5py.File",
    ".mat": "scipy.io.loadmat",
    ".npy": "numpy.load",
    ".pickle": "pandas.read_pickle",
    ".pkl": "pandas.read_pickle",
    ".pt": "torch.load",
    ".pth": "torch.load",
    ".sas7bdat": "pandas.read_sas",
    ".sav": "pandas.read_spss",
}
# Names that other tools use, in lower case and without separators. By its spelling, `fmnist` is closest to `femnist`.
_OTHER_NAMES = dict.fromkeys(("fmnist", "fashion", "fashionmnist"), "fashion_mnist")
_OTHER_NAMES |= {name: name for name in ("mnist", "cifar10", "cifar100", "femnist")}


def find_dataset(spec: Any) -> DatasetEntry:
    """Find the entry of the registry `DATASETS` that can read `spec`, which is a name, a path or in-memory data.

    Args:
      spec: specification, as in `load_dataset`.

    Raises:
      InputError: the name is unknown, the path does not exist, or the format of the file or folder is not supported.

    Examples:
      >>> from ddjax.data import find_dataset
      >>> find_dataset("synthetic_regression:20").usage
      'synthetic_regression[:DIMENSIONS[:NOISE[:HETEROGENEITY]]]'
      >>> find_dataset("people.csv").name  # by the ending; the file is not opened
      'csv'
    """
    if not isinstance(spec, str | Path):
        return DATASETS[find_object_format(spec)]
    if as_url(spec) and ("://" in str(spec) or str(spec).partition(":")[0] not in DATASETS):
        return find_dataset(find_local_copy(spec, refresh=False))
    spec = as_spec(spec)
    named = [entry.name for entry in DATASETS.summarize() if not entry.form]
    name = spec.partition(":")[0]
    if name in named or (bound_objects(name) and not DATASETS[name].form):
        if DATASETS[name].yields_to_path and Path(spec).exists():
            with contextlib.suppress(InputError):
                return find_dataset(f"./{spec}")
        return DATASETS[name]
    if is_pattern(spec) and (reader := detect_reader(spec, ReadOptions())):
        return reader
    check_not_special_file(spec)
    paths = [entry for entry in DATASETS.summarize() if entry.form]
    name = spec.lower()
    plain = next((name.removesuffix(end) for end in COMPRESSED_SUFFIXES if name.endswith(end)), name)
    try:
        path = Path(spec).expanduser()
    except RuntimeError:  # ~name, where there is no such user
        raise missing_file_error(spec) from None
    formats = [entry.name for entry in paths if name.endswith((*entry.suffixes,)) or plain.endswith((*entry.suffixes,))]
    if formats:
        recognized = (name for name in formats if len(formats) == 1 or DATASETS[name].recognize(path))
        return DATASETS[next(recognized, formats[0])]
    if path.exists():
        for entry in DATASETS.additions():  # a user's entry is more specific than a guess of ddjax
            if entry.form and entry.recognize(path):
                return entry
        if reader := detect_reader(spec, ReadOptions()):
            return reader
        remedy = "accepted: " + ", ".join(entry.usage for entry in paths)
        if function := _READERS.get(path.suffix.lower()):
            remedy = f"open it with {function}, and save its arrays with numpy.savez, or its table as .csv or .parquet"
        raise InputError(f"{spec!r} is {'a folder' if path.is_dir() else 'a file'} of unknown kind; {remedy}")
    if "/" in spec:
        raise missing_file_error(spec)
    if standard := _OTHER_NAMES.get(re.sub("[-_ ]", "", spec.lower())):
        raise InputError(f"unknown dataset {spec!r}; did you mean {standard!r}?")
    raise unknown_name_error(DATASETS.kind, spec, [*named, *(entry.usage for entry in paths)])


def detect_reader(spec: str, options: ReadOptions) -> DatasetEntry | None:
    """Return the entry for a pattern, or for a path whose content shows its format; `None` if none fits."""
    return next(filter(None, (finder.build(spec, options) for finder in FINDERS.entries())), None)


def load_dataset(spec: Any, **attributes: int | str) -> Dataset:
    """Load the dataset that `spec` names, or make one from a table or from arrays.

    A standard dataset is taken from the first of these places; the second and third apply only to MNIST, Fashion-MNIST
    and CIFAR. (1) A file or folder with exactly its name, in the current folder. (2) `NAME.npz` in `data_dir`, by
    default the current folder. (3) torchvision's files, or PFLlib's `rawdata`, in `data_dir`, by default in `.`,
    `data`, `datasets`, `~/data` or `~/datasets`. (4) The Hugging Face Hub, downloaded into `data_dir` or its cache.

    Copies of an example stay on one side of each split. Equal inputs do not count as copies in these cases:

    - The columns allow few combinations, or equal inputs often have different targets.
    - There are fewer than ten of them, and they make up less than 1 % of the examples.
    - More than ten examples, and more than 5 % of all, have the same input, such as a row of zeros.

    Args:
      spec: the data, in one of these forms: a name in `DATASETS` with its arguments (such as `digits` or
        `synthetic_classification:4:60:0.5`), a path (such as `mine.npz`), a pattern of paths (such as
        `photos/{label}/*.jpg`), the fsspec URL of a file, a pandas
        `DataFrame`, arrays `(x, y)` or `(x_train, y_train, x_test, y_test)`, a `Dataset`, or any other object that
        `ddjax.train` takes as its dataset.
      **attributes: values for attributes of `ReadOptions`, such as `task="regression"`.

    Raises:
      InputError: the name or path is unknown, an argument is malformed, an attribute does not apply to this dataset, or
        the content of the file is invalid.

    Examples:
      >>> digits = ddjax.load_dataset("digits")
      >>> digits.x_train.shape, digits.x_test.shape, digits.outputs
      ((1437, 8, 8), (360, 8, 8), 10)
      >>> ddjax.load_dataset("synthetic_classification:3", devices=4, train=8).owner
      array([0, 1, 2, 3, 0, 1, 2, 3])
      >>> ddjax.load_dataset((np.eye(20), ["cat", "dog"] * 10)).classes
      ('cat', 'dog')
    """
    if isinstance(spec, Dataset):
        refuse_masks(*spec[:4])
        return spec
    options = ReadOptions(**attributes)  # type: ignore[arg-type]
    try:
        return read_dataset(spec, options)
    except InputError:
        raise
    except TypeError, ValueError:  # the types are checked only now, because an option that is ignored may have any
        for name, value in attributes.items():
            if type(ReadOptions._field_defaults[name]) is int and not isinstance(value, numbers.Integral):
                raise InputError(f"{name} must be an integer, got {value!r}") from None
        raise


def read_dataset(spec: Any, options: ReadOptions) -> Dataset:
    """Load a dataset as `load_dataset` does, with all options in one object."""
    entry = find_dataset(spec)
    options = _normalize_options(options)
    source = repr(str(spec)) if isinstance(spec, str | Path) else f"a {type(spec).__name__}"
    for name in ReadOptions._fields:
        takers = [entry.usage for entry in DATASETS.summarize() if name in entry.names]
        if takers and getattr(options, name) and name not in entry.names:
            raise InputError(f"--{name} is not used by {source}; it belongs to {', '.join(takers)}")
    exclusion = contextlib.nullcontext() if entry is DATASETS.own.get(entry.name) else run_exclusively()
    with report_memory_errors(source), exclusion:
        if entry.form:
            dataset = entry.build(options, _find_source(spec))
        else:
            dataset = DATASETS.parse(as_spec(spec)).build(options)
        if not isinstance(dataset, Dataset):
            dataset = assemble_dataset(open_objects(dataset, options.ignore_columns), options)
        refuse_masks(*dataset[:4])
        if options.image_size:
            dataset = resize_dataset(dataset, options.image_size, source)
        dataset = pack_dataset(dataset, options)
    if dataset.as_given:
        return dataset
    if not dataset.next_token:
        check_classes(dataset, source)
    if dataset.scaled or dataset.columns or dataset.keeps_inputs:  # no number is missing, or the notes name the columns
        return dataset
    return dataset._replace(notes=tuple(dict.fromkeys((*dataset.notes, *check_arrays(dataset, source)))))


def open_dataset(spec: Any, options: ReadOptions, entry: DatasetEntry | None = None) -> Splits | None:
    """Return the splits of a dataset before any preprocessing; `None` if its registry entry has no `read` function."""
    entry = entry or find_dataset(spec)
    if not entry.read:
        return None
    arguments = [_find_source(spec)] if entry.form else DATASETS.parse(as_spec(spec)).arguments
    return entry.read(_normalize_options(options), *arguments)


def _find_source(spec: Any) -> Any:
    """Return what the reader of a format opens: the path of a local file, or an object."""
    return find_local_copy(str(spec) if isinstance(spec, Path) else spec)


def _normalize_options(options: ReadOptions) -> ReadOptions:
    """Convert column names to strings, because those of a `DataFrame` may be numbers."""
    names = ("target_column", "ignore_columns", "keep_columns", "input_key", "owner_key")
    texts: dict[str, Any] = {name: str(getattr(options, name)) for name in names}
    return options._replace(**texts)
