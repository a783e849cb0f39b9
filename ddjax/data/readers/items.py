"""Reading of datasets that produce one example at a time, such as PyTorch datasets, and of their DataLoaders."""

import contextlib
import itertools
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from ddjax.data.preprocessing.arrays import as_array
from ddjax.data.readers.containers import is_instance
from ddjax.errors import InputError

_REPEATED = 200  # examples that are read twice, to notice random augmentation
_MOST_CHANNELS = 4


def to_numpy(value: Any, batched: bool = False) -> np.ndarray:
    """Convert an array from any library to NumPy; for a PyTorch tensor of images, move the channels to the end."""
    if not is_instance(value, "torch", "Tensor"):
        return as_array(value)
    array = tensor_to_numpy(value)
    if array.ndim != 3 + batched:
        return array
    first, _, last = array.shape[-3:]
    return array if last in (1, 3, 4) and first > _MOST_CHANNELS else np.moveaxis(array, -3, -1)


def tensor_to_numpy(tensor: Any) -> np.ndarray:
    """Convert a PyTorch tensor to a dense NumPy array; dtypes that NumPy lacks, such as bfloat16, become float32."""
    narrow = tensor.is_floating_point() and tensor.element_size() < 4 and str(tensor.dtype) != "torch.float16"
    return (tensor.float() if narrow else tensor).to_dense().numpy(force=True)


def read_items(data: Any) -> list[np.ndarray] | dict[str, np.ndarray]:
    """Read all examples of a dataset, a list or a DataLoader, and stack them into one array per field.

    From a DataLoader, only the examples that its sampler selects are read, and its `collate_fn` is applied to them.

    Returns:
      A list of arrays if the examples are tuples or single arrays, and a dictionary if they are dictionaries.

    Raises:
      InputError: there is no example, the examples differ in form, or they are drawn or augmented at random.
    """
    torch = sys.modules.get("torch")
    with torch.random.fork_rng(devices=[]) if torch else contextlib.nullcontext():
        loader = data if is_instance(data, "torch.utils.data", "DataLoader") else None
        dataset = data if loader is None else loader.dataset
        if not hasattr(dataset, "__len__") or not len(dataset):
            raise InputError("a PyTorch dataset must have a length of at least 1, because ddjax holds it in memory")
        iterable = is_instance(dataset, "torch.utils.data", "IterableDataset")
        rows = range(len(dataset)) if loader is None or iterable else _sampled_rows(loader)
        collate = _custom_collation(loader)

        def read(count: int | None) -> Any:
            items = [*itertools.islice(dataset if iterable else (dataset[row] for row in rows), count)]
            return _convert_fields(collate(items), True) if collate else _stack_fields(items)

        first, second = (read(_REPEATED) for _ in range(2))
        if not all(map(_are_equal, *(x.values() if isinstance(x, dict) else x for x in (first, second)))):
            raise InputError(
                "the dataset gives other examples each time it is read, but ddjax reads it once, also for testing; "
                "remove its random augmentation or shuffling, and use --augment=crop:4+flip to augment in every step"
            )
        return first if len(rows) <= _REPEATED else read(None)


def _are_equal(first: np.ndarray, second: np.ndarray) -> bool:
    return np.array_equal(first, second, equal_nan=first.dtype.kind == "f")


def _sampled_rows(loader: Any) -> list[int]:
    """Return the rows of its dataset that a DataLoader visits in every epoch, in ascending order."""
    batches = loader.batch_sampler
    standard = batches is None or type(batches).__name__ == "BatchSampler"  # whose `drop_last` must not lose examples
    sampler = loader.sampler if batches is None else batches.sampler if standard else batches
    first, second = (sorted(map(int, sampler if standard else itertools.chain(*sampler))) for _ in range(2))
    if not first or first != second or getattr(sampler, "replacement", False):
        reason = "draws other examples in each epoch" if first else "selects no example"
        raise InputError(
            f"the DataLoader's sampler {type(sampler).__name__} {reason}, but a device holds fixed examples; pass a "
            "Subset of its dataset instead"
        )
    return first


def _custom_collation(loader: Any) -> Any:
    """Return the `collate_fn` of a DataLoader if a user has written it; otherwise `None`."""
    if loader is None or getattr(loader.collate_fn, "__module__", "").startswith("torch.utils.data"):
        return None
    if loader.batch_sampler is None:
        raise InputError("a DataLoader with a collate_fn needs a batch_size; set one, or pass a dataset instead")
    return loader.collate_fn


def _convert_fields(item: Any, batched: bool = False) -> Any:
    if isinstance(item, Mapping):
        return {str(name): to_numpy(value, batched) for name, value in item.items() if value is not None}
    return [to_numpy(value, batched) for value in (item if isinstance(item, tuple | list) else (item,))]


def _stack_fields(items: list[Any]) -> Any:
    rows = [*map(_convert_fields, items)]
    fields = [[*row] if isinstance(row, dict) else [*range(len(row))] for row in rows]
    if any({*names} != {*fields[0]} for names in fields):
        raise InputError("all items of a dataset must have the same fields, such as (input, target)")
    columns = {name: as_array([row[name] for row in rows]) for name in fields[0]}
    return columns if isinstance(rows[0], dict) else [*columns.values()]
