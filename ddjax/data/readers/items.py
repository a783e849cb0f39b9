"""Reading of datasets that produce one example at a time, such as PyTorch datasets, and of their DataLoaders."""

import contextlib
import copy
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from ddjax.backend.torch_state import torch_state
from ddjax.data.as_given import is_records, make_records
from ddjax.data.preprocessing.arrays import as_array
from ddjax.data.preprocessing.padding import infer_padding, may_be_tokens, pad_to_longest
from ddjax.data.readers.containers import is_instance
from ddjax.errors import InputError

_REPEATED = 200  # examples that are read twice, to notice random augmentation
_MOST_CHANNELS = 4
_MOST_REPEATS = 10  # epochs after which a sampler without a length, or an `__iter__`, counts as endless
_RANDOM_SAMPLERS = ("RandomSampler", "SubsetRandomSampler", "WeightedRandomSampler")


def to_numpy(value: Any, batched: bool = False) -> np.ndarray:
    """Convert an array from any library to NumPy; for a PyTorch tensor of images, move the channels to the end.

    A dictionary of arrays becomes records (see `as_given.make_records`), in which no axis is moved.
    """
    if isinstance(value, Mapping):
        arrays = {name: to_numpy_as_given(item, batched) for name, item in value.items()}
        return make_records(arrays, batched)
    if not is_instance(value, "torch", "Tensor"):
        return as_array(value)
    array = tensor_to_numpy(value)
    if array.ndim != 3 + batched:
        return array
    first, _, last = array.shape[-3:]
    return array if last in (1, 3, 4) and first > _MOST_CHANNELS else np.moveaxis(array, -3, -1)


def to_numpy_as_given(value: Any, batched: bool = True) -> np.ndarray:
    """Convert an array from any library, or a dictionary of arrays, to NumPy without moving an axis."""
    return tensor_to_numpy(value) if is_instance(value, "torch", "Tensor") else to_numpy(value, batched)


def tensor_to_numpy(tensor: Any) -> np.ndarray:
    """Convert a PyTorch tensor to a dense NumPy array; dtypes that NumPy lacks, such as bfloat16, become float32."""
    narrow = tensor.is_floating_point() and tensor.element_size() < 4 and str(tensor.dtype) != "torch.float16"
    return (tensor.float() if narrow else tensor).to_dense().numpy(force=True)


def read_items(data: Any, predicting: bool = False) -> list[np.ndarray] | dict[str, np.ndarray]:
    """Read all examples of a dataset, a list or a DataLoader, and stack them into one array per field.

    A DataLoader gives the examples that it yields, in its order. If it shuffles them, it gives all examples that it can
    yield, in the order of its dataset.

    Args:
      data: the dataset, the list or the DataLoader.
      predicting: whether each example gets a prediction, so that the order of the examples must be known.

    Returns:
      A list of arrays if the examples are tuples or single arrays, and a dictionary if they are dictionaries.

    Raises:
      InputError: there is no example, the examples differ in form, or they are drawn or augmented at random.
    """
    with torch_state():
        loader = data if is_loader(data) else None
        dataset = data if loader is None else loader.dataset
        if not hasattr(dataset, "__len__") or not len(dataset):
            raise InputError("a dataset must have a length of at least 1, because ddjax holds it in memory")
        iterable = is_instance(dataset, "torch.utils.data", "IterableDataset")
        batches = [[*range(len(dataset))]] if loader is None else select_batches(loader, predicting)
        rows = [*itertools.chain(*batches)]
        iterates = loader is not None and _has_own_iteration(loader)
        collate = None if iterates else _custom_collation(loader)

        def read(count: int | None) -> Any:
            if iterates:
                return _iterate_loader(loader, batches, iterable)
            items = [*itertools.islice(dataset if iterable else (dataset[row] for row in rows), count)]
            items = items[: len(rows)] if len(rows) < len(dataset) else items  # `drop_last` of an iterable dataset
            if collate and predicting:  # a collate_fn may sort each batch
                stream = iter(items)
                parts = filter(None, ([*itertools.islice(stream, len(batch))] for batch in batches))
                with contextlib.suppress(InputError):  # only the collate_fn knows how to pad these batches
                    return _join_batches([*map(collate, parts)], guess_padding=False)
            return _convert_fields(collate(items), True) if collate else _stack_fields(items)

        first, second = (read(_REPEATED) for _ in range(2))
        if not all(map(_are_equal, *(x.values() if isinstance(x, dict) else x for x in (first, second)), strict=False)):
            source = f"{type(loader).__name__}.__iter__" if iterates else "the dataset"
            raise InputError(
                f"{source} gives other examples each time it is read, but ddjax reads it once, also for testing; "
                "remove its random augmentation or shuffling, and use --augment=crop:4+flip to augment in every step"
            )
        return first if iterates or len(rows) <= _REPEATED else read(None)


def is_loader(data: Any) -> bool:
    """Return whether `data` is a DataLoader of PyTorch."""
    return is_instance(data, "torch.utils.data", "DataLoader")


def find_batch_size(loaders: Sequence[Any]) -> int | str:
    """Return the batch size of the DataLoaders, or else a text that says why they have no common batch size.

    The result is 0 if each of the loaders has a single batch and these differ in size, and an empty text if none of
    the loaders makes batches.
    """
    if len(sizes := {loader.batch_size for loader in loaders}) == 1 and None not in sizes:
        return sizes.pop()
    sizes = set()
    limits = set()  # `limits` has the sizes of the loaders with several batches
    for loader in loaders:
        if loader.batch_size is None and _batch_sampler(loader) is None:
            continue
        with torch_state():
            *complete, last = map(len, select_batches(loader, keeps_last=True))
        if len({*complete}) > 1 or last > min(complete, default=last):
            return f"the DataLoader's batch_sampler {type(_batch_sampler(loader)).__name__} varies the batch size"
        sizes.add(max([*complete, last]))
        limits.update(complete)
    if len(sizes) < 2 or limits == {max(sizes)}:
        return max(sizes, default="")
    return f"the DataLoaders have batch sizes from {min(sizes)} to {max(sizes)}" if limits else 0


def _are_equal(first: np.ndarray, second: np.ndarray) -> bool:
    if is_records(first):
        return first.tobytes() == second.tobytes()
    return np.array_equal(first, second, equal_nan=first.dtype.kind == "f")


def _batch_sampler(loader: Any) -> Any:
    """Return the sampler of a DataLoader's batches, which may also be its `sampler`; `None` if it makes no batches."""
    given_as_sampler = is_instance(loader.sampler, "torch.utils.data", "BatchSampler")
    return loader.sampler if loader.batch_sampler is None and given_as_sampler else loader.batch_sampler


def select_batches(loader: Any, predicting: bool = False, keeps_last: bool = False) -> list[list[int]]:
    """Return the rows of its dataset that a DataLoader visits, batch by batch; shuffled rows are sorted.

    With `keeps_last`, the `drop_last` of the loader is ignored.
    """
    batches = _batch_sampler(loader)
    count = len(loader.dataset)
    standard = batches is None or type(batches).__name__ == "BatchSampler"
    sampler: Any
    if is_instance(loader.dataset, "torch.utils.data", "IterableDataset"):
        sampler = range(count)
    elif batches is None:
        sampler = loader.sampler
    elif standard:
        sampler = batches.sampler
    else:
        sampler = batches
    name = f"the DataLoader's {'sampler' if standard else 'batch_sampler'} {type(sampler).__name__}"
    most = None if hasattr(sampler, "__len__") else _MOST_REPEATS * count
    passes = [[*itertools.islice(sampler, most)] for _ in range(2)]
    first, second = ([*map(int, items if standard else itertools.chain(*items))] for items in passes)
    varies = sorted(first) != sorted(second) or getattr(sampler, "replacement", False)
    if not first or varies or len(passes[0]) == most:
        if varies:
            reason = "draws other examples in each epoch"
        elif first:
            reason = "does not end"
        else:
            reason = "selects no example"
        raise InputError(f"{name} {reason}, but ddjax reads fixed examples; pass a Subset of its dataset instead")
    shuffles = first != second or any(is_instance(sampler, "torch.utils.data", kind) for kind in _RANDOM_SAMPLERS)
    if shuffles and predicting:
        raise InputError(
            f"{name} shuffles the examples, so the predictions could not be matched with them; set shuffle=False, or "
            "pass a dataset instead"
        )
    rows = sorted(first) if shuffles else first
    sizes = [getattr(batches, "batch_size", 1)] * len(rows) if standard else [*map(len, passes[0])]
    # If the order changes between epochs, `drop_last` drops other examples each time.
    reorders = shuffles or (getattr(sampler, "shuffle", False) and not predicting)
    if standard and getattr(batches, "drop_last", False) and not (reorders or keeps_last):
        if len(rows) < sizes[0]:
            raise InputError(f"the DataLoader's drop_last drops all its {len(rows)} examples; set drop_last=False")
        rows = rows[: len(rows) - len(rows) % sizes[0]]
    stream = iter(sorted(rows) if reorders else rows)
    return [*filter(None, ([*itertools.islice(stream, size)] for size in sizes))]


def _has_own_iteration(loader: Any) -> bool:
    methods = type(loader).__iter__, type(loader)._get_iterator
    return any(not method.__module__.startswith("torch.utils.data") for method in methods)


def _iterate_loader(loader: Any, batches: list[list[int]], iterable: bool) -> Any:
    """Read what the `__iter__` of a DataLoader's subclass yields if its sampler selects `batches`."""
    fixed = copy.copy(loader)
    batched = _batch_sampler(loader) is not None
    changes: dict[str, Any] = {"num_workers": 0, "persistent_workers": False, "timeout": 0, "_iterator": None}
    if not iterable:
        rows = [*itertools.chain(*batches)]
        changes["sampler"] = batches if batched and loader.batch_sampler is None else rows
        changes["batch_sampler"] = None if loader.batch_sampler is None else batches
    vars(fixed).update(changes)  # a DataLoader refuses assignments to these attributes
    most = _MOST_REPEATS * len(batches)
    items = [*itertools.islice(fixed, most)]
    if len(items) in (0, most):
        reason = "does not end" if items else "yields nothing"
        raise InputError(f"{type(loader).__name__}.__iter__ {reason}; pass a dataset or a plain DataLoader instead")
    try:
        return _join_batches(items) if batched else _stack_fields(items)
    except InputError as error:
        raise InputError(f"{type(loader).__name__}.__iter__: {error}") from None


def _join_batches(batches: list[Any], guess_padding: bool = True) -> Any:
    """Concatenate the fields of batches; token ids are padded, with 0 if no batch shows how and `guess_padding`."""

    def join(arrays: list[np.ndarray]) -> np.ndarray:
        if all(map(may_be_tokens, arrays)) and (guess_padding or infer_padding(arrays)):
            arrays = pad_to_longest(arrays)
        if len({array.shape[1:] for array in arrays}) > 1 or not all(array.ndim for array in arrays):
            raise InputError("all batches must hold examples of the same shape")
        return np.concatenate(arrays)

    return _combine_fields([_convert_fields(batch, True) for batch in batches], join)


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
    return _combine_fields([*map(_convert_fields, items)], as_array)


def _combine_fields(rows: list[Any], combine: Callable[[list[np.ndarray]], np.ndarray]) -> Any:
    fields = [[*row] if isinstance(row, dict) else [*range(len(row))] for row in rows]
    if any({*names} != {*fields[0]} for names in fields):
        raise InputError("all items of a dataset must have the same fields, such as (input, target)")
    columns = {name: combine([row[name] for row in rows]) for name in fields[0]}
    return columns if isinstance(rows[0], dict) else [*columns.values()]
