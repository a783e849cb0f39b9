"""Datasets of the Hugging Face Hub, which the package `datasets` downloads."""

from functools import partial
from typing import Any

from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Splits
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.tables.settings import TABLE_USES
from ddjax.extensions.tables.table import make_table
from ddjax.registry import Argument
from ddjax.text import install_hint


def read_hub(request: ReadOptions, name: str) -> Dataset:
    """Read a dataset of the Hugging Face Hub; later calls read the files that the first call downloaded.

    Args:
      request: options for reading the dataset.
      name: name of the dataset on the Hub; a configuration follows after a colon, as in `nyu-mll/glue:sst2`.

    Raises:
      InputError: the package `datasets` is not installed, the dataset cannot be downloaded, or a column is unsuitable.
    """
    return assemble_dataset(_open_hub(request, name), request)


def _open_hub(options: ReadOptions, name: str) -> Splits:
    repository, _, configuration = name.partition(":")
    path = f"hf:{name}"
    try:
        import datasets
    except ImportError:
        raise InputError(f"{path} needs the package datasets; {install_hint('hub')}") from None
    try:
        splits: Any = datasets.load_dataset(repository, configuration or None)
    except Exception as error:  # from the network, the hub, the disk and many formats of files
        reason = " ".join(str(error).partition("Example of usage")[0].split()) or type(error).__name__
        remedy = "; the first download needs an internet connection" if isinstance(error, ConnectionError) else ""
        if isinstance(error, ValueError) and "onfig" in reason:
            remedy = f"; name a configuration after a colon, as in hf:{repository}:NAME"
        raise InputError(f"{path} cannot be read: {reason}{remedy}") from None
    readers = {
        split: partial(make_table, path if split == "train" else f"{path} ({split})", part.data.table)
        for split, part in splits.items()
    }
    return Splits(path, readers)


DATASETS.add(DatasetEntry("hf", read_hub, (Argument("NAME[:CONFIG]"),), uses=TABLE_USES, read=_open_hub))
