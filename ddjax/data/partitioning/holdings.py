"""Assignment of training examples to devices."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from ddjax.backend.exclusive import run_exclusively
from ddjax.backend.offsets import tabulate_rows
from ddjax.data.copies import have_copy_among
from ddjax.data.dataset import Dataset
from ddjax.data.partitioning.options import SplitOptions
from ddjax.data.partitioning.partitions import apply_partition
from ddjax.data.registry import PARTITIONS, PartitionEntry
from ddjax.errors import InputError
from ddjax.registry import Choice


def count_new_devices(share: float, devices: int) -> int:
    """Return how many devices join only after training: `share · devices`, rounded, but at least 1 if `share > 0`.

    Raises:
      InputError: the share is not between 0 and 1.
    """
    if not 0 <= share <= 1:
        raise InputError(f"new_devices must be between 0 and 1, got {share}")
    return max(1, round(share * devices)) if share else 0


def partition_examples(
    dataset: Dataset,
    targets: np.ndarray,
    private: np.ndarray,
    devices: int,
    options: SplitOptions,
    rng: np.random.Generator,
    listed: Sequence[np.ndarray] = (),
) -> tuple[Sequence[np.ndarray], np.ndarray, np.ndarray]:
    """Partition the training examples among the devices that train and the new devices, which join after training.

    The partition makes one part for each training device and each new device. If examples are partitioned by owner
    (such as the writer), the parts for the new devices are chosen at random, because owners differ from each other. In
    other partitions, the new devices get the last parts, so that the numbers of examples do not depend on the seed.
    This matters because JAX recompiles whenever these numbers change.

    Args:
      dataset: dataset with `M` training examples.
      targets: `[M, …]` scaled targets.
      private: rows of the examples to divide.
      devices: number of devices that train.
      options: how to divide the examples; `options.partition` must not be empty.
      rng: source of all randomness.
      listed: with the partition `indices`, the positions in `private` of each device's examples.

    Returns:
      A tuple of three items: the row numbers of each training device's examples, the row numbers `[P]` of all examples
      on new devices, and the index `[P]` of the new device that holds each of these examples.

    Raises:
      InputError: there are too few examples or owners, or the partition does not suit the dataset.
    """
    partition, examples_per_device = options.partition, options.examples_per_device
    new_devices = count_new_devices(options.new_devices, devices)
    choice = PARTITIONS.parse(partition)
    count = devices + new_devices
    if listed:
        shares = [rng.permutation(part)[:examples_per_device] if examples_per_device else part for part in listed]
    elif choice.entry.overlaps and new_devices:
        shares = _draw_from_two_pools(targets[private], devices, new_devices, options, rng)
    elif not choice.entry.by_owner:
        shares = apply_partition(partition, targets[private], count, rng, options.dirichlet_alpha, examples_per_device)
    elif dataset.owner is None:
        names = ", ".join(entry.name for entry in PARTITIONS.entries() if not entry.by_owner)
        raise InputError(
            f"partition {partition!r} needs the owners of examples, but this dataset names no owners; "
            "put {owner} in a pattern of files, add an array "
            "`owner` to a .npz, set natural:KEY to a column of a table or a feature of tfds, or use one of the "
            f"partitions {names}"
        )
    else:
        owner = dataset.owner[private]
        named = bool(dataset.owners)
        sizes = devices, new_devices
        if new_devices and named and len(np.unique(owner)) < count:
            with run_exclusively():
                shares = _split_by_new_owners(choice, owner, sizes, examples_per_device, rng)
        else:
            with run_exclusively():
                shares = choice.build(owner, count, rng, examples_per_device, named)
            if new_devices:
                order = rng.permutation(count)
                shares = [shares[n] for n in (*np.sort(order[:devices]), *order[devices:])]
    new_parts = [private[share] for share in shares[devices:]]
    new_rows = np.concatenate([np.zeros(0, int), *new_parts])
    holders = np.repeat(np.arange(new_devices), [*map(len, new_parts)])
    return [private[share] for share in shares[:devices]], new_rows, holders


def _draw_from_two_pools(
    targets: np.ndarray, devices: int, new_devices: int, options: SplitOptions, rng: np.random.Generator
) -> list[np.ndarray]:
    """Let the new devices, which come last, draw from their own share of the examples, on which no device trains."""
    if len(targets) < 2:
        raise InputError("new_devices needs at least two private examples")
    reserved = max(1, len(targets) * new_devices // (devices + new_devices))
    pools = np.split(rng.permutation(len(targets)), [-reserved])
    arguments = rng, options.dirichlet_alpha, options.examples_per_device
    return [
        pool[share]
        for pool, count in zip(pools, (devices, new_devices), strict=True)
        for share in apply_partition(options.partition, targets[pool], count, *arguments)
    ]


def remove_seen_examples(
    rows: np.ndarray, holders: np.ndarray, trained: np.ndarray, originals: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Remove from the `rows` `[P]` of the new devices, and from their `holders`, the copies of `trained` rows.

    Raises:
      InputError: most rows are such copies.
    """
    is_unseen = ~have_copy_among(rows, trained, originals)
    if 2 * is_unseen.sum() < len(rows):
        raise InputError(
            "most examples of the new devices are copies of training examples; remove the copies, or leave out "
            "--new_devices"
        )
    return rows[is_unseen], holders[is_unseen]


def _split_by_new_owners(
    choice: Choice[PartitionEntry], owner: np.ndarray, sizes: tuple[int, int], most: int, rng: np.random.Generator
) -> list[np.ndarray]:
    """Draw the owners (such as writers) whose examples go to the new devices, which join only after training.

    All other examples go to the devices that train. This function is for fewer owners than devices, where one owner can
    span several devices. Owners are drawn in proportion to the number of new devices, but at least one is drawn.

    Args:
      choice: the chosen partition, which must divide examples by owner.
      owner: owner of each example `[M]`.
      sizes: number of devices that train, and number of new devices.
      most: largest number of examples per device; 0 for no limit.
      rng: source of all randomness.

    Returns:
      The indices of each device's examples; the new devices come last.

    Raises:
      InputError: all examples have one owner.
    """
    owners = np.unique(owner)
    if len(owners) < 2:
        raise InputError("new_devices needs an owner who does not participate, but all examples have the same owner")
    count = max(1, round(len(owners) * sizes[1] / sum(sizes)))
    new = np.isin(owner, rng.choice(owners, count, replace=False))
    return [
        rows[part]
        for rows, size in zip((np.flatnonzero(~new), np.flatnonzero(new)), sizes, strict=True)
        for part in choice.build(owner[rows], size, rng, most, True)
    ]


def index_partition(parts: Sequence[np.ndarray]) -> tuple[np.ndarray, Any, np.ndarray]:
    """Concatenate the devices' row numbers `parts`, so that only these dataset rows are copied to the accelerator.

    Returns:
      A tuple of three arrays. The first holds the concatenated row numbers. The second, `[N, n_max]`, holds the
      positions of each device's examples in the first array; see `tabulate_rows`. The third, `[N]`, holds the number of
      examples of each device.
    """
    rows = np.concatenate(parts)
    sizes = np.array([len(part) for part in parts], np.int32)
    return rows, tabulate_rows(sizes), sizes
