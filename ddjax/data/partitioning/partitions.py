"""Partitions of examples among devices.

A partition function takes the labels `[M]` of the examples; a partition that ignores labels also accepts regression
targets. A partition by owner, such as `natural`, takes the owner (such as the writer) of each example instead. The
function returns one array per device: the row numbers of the examples that the device holds. The arrays of the `N`
devices are disjoint and not empty. The total number of rows in these arrays equals the argument `total`. There are two
exceptions: partitions by owner have no argument `total`, and `pathological` returns fewer rows if it leaves classes
out. The partition `indices`, which is read from a file, is in the module `index_files`; those whose arrays are not
disjoint are in `overlap`.
"""

import heapq
from collections.abc import Callable

import numpy as np

from ddjax.backend.exclusive import run_exclusively
from ddjax.data.partitioning import overlap
from ddjax.data.partitioning.index_files import read_index_file
from ddjax.data.registry import PARTITIONS, PartitionEntry
from ddjax.errors import InputError
from ddjax.registry import Argument, integer_in_range

Parts = list[np.ndarray]
_BLOCK = 2**16  # class weights that `dirichlet` holds at a time


def _equal_sizes(examples: int, devices: int) -> np.ndarray:
    return np.full(devices, examples // devices) + (np.arange(devices) < examples % devices)


def iid(labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float) -> Parts:
    """Make an IID partition: divide the examples uniformly at random, into parts whose sizes differ by at most one."""
    cuts = np.cumsum(_equal_sizes(total, devices))[:-1]
    return np.split(rng.permutation(len(labels))[:total], cuts)


def quantity_skew(labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float) -> Parts:
    """Draw each device's share of the examples from Dirichlet(alpha), regardless of labels (Li et al., ICDE 2022)."""
    shares = rng.dirichlet(np.full(devices, alpha))
    cuts = np.cumsum(_round_sizes(shares, total))[:-1]
    return np.split(rng.permutation(len(labels))[:total], cuts)


def _round_sizes(shares: np.ndarray, examples: int) -> np.ndarray:
    """Split the count `examples` into whole numbers, each at least 1, roughly in proportion to `shares`."""
    spare = shares * (examples - len(shares))
    sizes = np.floor(spare).astype(int)
    largest_remainders = np.argsort(sizes - spare, kind="stable")[: examples - len(shares) - sizes.sum()]
    sizes[largest_remainders] += 1
    return sizes + 1


def dirichlet(labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float) -> Parts:
    """Make a non-IID partition: device `n` draws labels from its own class mix `q_n ~ Dirichlet(alpha · p)`.

    This is the method of Hsu, Qi and Brown (2019). `p` holds the class frequencies, scaled to have mean 1. The numbers
    of examples per device differ by at most one. Devices draw in turn, one example at a time. An exhausted class is not
    drawn again. Therefore, if `total` is close to the number of available examples, the labels that are drawn last are
    less skewed than `q_n`.
    """
    classes, counts = np.unique(labels, return_counts=True)
    queues = [rng.permutation(np.flatnonzero(labels == c)) for c in classes]
    preferences = rng.dirichlet(alpha * counts / counts.mean(), size=devices)
    draws = rng.random(total)
    supply = counts.copy()
    done = 0
    rows = np.empty(total, int)
    queue = np.concatenate(queues)
    starts = np.cumsum(counts) - counts
    block = largest_block = max(1, _BLOCK // len(classes))
    while done < total:
        turns = np.arange(done, min(done + block, total))
        weights = preferences[turns % devices] * (supply > 0)
        # Preferences may underflow to 0. If only classes with preference 0 are left, they are drawn in proportion to
        # their remaining examples.
        indifferent = weights.sum(1) <= 0
        cumulative = np.cumsum(np.where(indifferent[:, None], supply, weights), axis=1)
        drawn = (cumulative <= draws[turns, None] * cumulative[:, -1:]).sum(1)
        drawn = np.minimum(drawn, cumulative.argmax(1))  # the product of a draw and a subnormal sum can equal that sum
        order = np.argsort(drawn, kind="stable")
        earlier = np.empty_like(drawn)
        earlier[order] = np.arange(len(drawn)) - np.searchsorted(drawn[order], drawn[order])
        remaining = supply[drawn] - earlier - 1
        # The draws hold until one of them exhausts a class, or the next one depends on the supply.
        count = 1 + int(np.argmax((remaining == 0) | np.append(indifferent[1:], True)))
        rows[turns[:count]] = queue[(starts[drawn] + remaining)[:count]]
        supply -= np.bincount(drawn[:count], minlength=len(classes))
        done = done + count
        block = min(4 * count, largest_block)
    return [rows[n::devices] for n in range(devices)]


def order_classes(sizes: np.ndarray) -> np.ndarray:
    """Order classes by their `sizes`: first the rare ones, then the others from the largest down.

    Sizes are rounded to halves, quarters and so on of the largest, and an eighth is rare. Equal ones keep their order.
    """
    halvings = np.rint(np.log2(sizes.max() / sizes))
    return np.lexsort((halvings, halvings < 3))


def class_shares(labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float) -> Parts:
    """Divide each class among devices in shares drawn from Dirichlet(alpha), which gives label and quantity skew.

    This is the "Dirichlet" partition of NIID-Bench (Li et al., ICDE 2022), PFLlib and Flower. A device that already
    holds the mean number of examples gets no examples of the remaining classes; Flower calls this `self_balancing`.
    These libraries redraw the shares until all devices have enough examples. Here, an empty device instead takes one
    example from the device that has the most.

    These libraries take the classes in the order of their labels, so that full devices miss a rare class if its label
    comes last. Here, `order_classes` decides, which gives their order for balanced data and for the Adult dataset.
    """
    chosen = rng.permutation(len(labels))[:total]
    _, classes, sizes = np.unique(labels[chosen], return_inverse=True, return_counts=True)
    by_class = np.split(chosen[np.argsort(classes, kind="stable")], np.cumsum(sizes)[:-1])
    by_class = [by_class[c] for c in order_classes(sizes)]
    counts = np.zeros(devices, int)
    holders = []
    for rows in by_class:
        shares = np.where(counts < total / devices, rng.dirichlet(np.full(devices, alpha)), 0.0)
        ends = np.cumsum(shares / shares.sum())[:-1] if shares.sum() > 0 else np.arange(1, devices) / devices
        gains = np.diff(np.rint(ends * len(rows)).astype(int), prepend=0, append=len(rows))
        holders.append(np.repeat(np.arange(devices), gains))
        counts += gains
    order = np.argsort(np.concatenate(holders), kind="stable")
    return _fill_empty_parts(np.split(np.concatenate(by_class)[order], np.cumsum(counts)[:-1]))


def _fill_empty_parts(parts: Parts) -> Parts:
    """Give each empty part the first example of the part that is then the largest."""
    by_size = [(-len(part), n) for n, part in enumerate(parts) if len(part)]
    heapq.heapify(by_size)
    for n in [n for n, part in enumerate(parts) if not len(part)]:
        _, largest = by_size[0]
        parts[n] = parts[largest][:1]
        parts[largest] = parts[largest][1:]
        heapq.heapreplace(by_size, (-len(parts[largest]), largest))
    return parts


def shards(labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float) -> Parts:
    """Sort the examples by label, cut them into `2 · devices` shards, and give each device two random shards.

    The method is that of McMahan et al. (AISTATS 2017).
    """
    if total < 2 * devices:
        raise InputError(
            f"partition 'shards' needs two examples per device, got {total} examples for {devices} devices"
        )
    order = rng.permutation(len(labels))[:total]
    pieces = np.array_split(order[np.argsort(labels[order], kind="stable")], 2 * devices)
    return [np.concatenate([pieces[a], pieces[b]]) for a, b in rng.permutation(2 * devices).reshape(devices, 2)]


def pathological(
    labels: np.ndarray, total: int, devices: int, rng: np.random.Generator, alpha: float, classes_per_device: int = 2
) -> Parts:
    """Give each device exactly `classes_per_device` random classes; devices that share a class split it equally.

    This is the partition `#C = k` of NIID-Bench (Li et al., ICDE 2022), and the "pathological" partition of PFLlib and
    Flower. The number of devices that hold a class varies by at most one between classes, unless a class has too few
    examples for that. If `classes_per_device · devices` is below the number of classes, some classes are left out.

    Raises:
      InputError: there are too few classes or examples.
    """
    name = f"partition 'pathological:{classes_per_device}'"
    slots = devices * classes_per_device
    classes, counts = np.unique(labels, return_counts=True)
    if classes_per_device > len(classes):
        raise InputError(f"{name} needs at least {classes_per_device} classes, but the examples have {len(classes)}")
    if min(total, int(np.minimum(counts, devices).sum())) < slots:
        raise InputError(f"{name} has too few examples for {devices} devices; use fewer devices or fewer classes")
    # The classes take turns in filling the slots, each while it has examples.
    turns = np.concatenate([rng.permutation(np.flatnonzero(counts > turn)) for turn in range(devices)])
    vacancies = np.bincount(turns[:slots], minlength=len(classes))
    queues = [
        np.array_split(rng.permutation(np.flatnonzero(labels == c)), max(1, int(holders)))
        for c, holders in zip(classes, vacancies, strict=True)
    ]
    pieces = []
    for _ in range(devices):  # taking the classes with the most vacancies always leaves enough for the other devices
        chosen = np.argsort(rng.random(len(classes)) - vacancies)[:classes_per_device]
        vacancies[chosen] -= 1
        pieces += [queues[c].pop() for c in chosen]
    spare = np.array([len(piece) - 1 for piece in pieces])
    if total < slots + spare.sum():
        pieces = [piece[:size] for piece, size in zip(pieces, _round_sizes(spare / spare.sum(), total), strict=True)]
    elif slots + spare.sum() < total < len(labels):
        raise InputError(
            f"{name} gives the devices classes with {slots + spare.sum()} examples in all, but {total} are needed; "
            "use a smaller --examples_per_device"
        )
    starts = rng.permutation(devices) * classes_per_device
    return [np.concatenate(pieces[start : start + classes_per_device]) for start in starts]


def natural(
    owner: np.ndarray, devices: int, rng: np.random.Generator, most: int = 0, named: bool = False, key: str = ""
) -> Parts:
    """Partition examples by owner (such as a speaker, a writer or a place), with one owner per device if possible.

    If there are more owners than devices, owners with consecutive indices share a device, so that all devices hold
    about the same number of examples. If there are fewer owners than devices, the examples of an owner are spread at
    random over one or more devices; owners with more examples get more devices.

    Args:
      owner: index of the owner of each example `[M]`.
      devices: number of devices `N`.
      rng: source of all randomness.
      most: largest number of examples per device; 0 for no limit.
      named: whether the dataset has names for its owners. If it has none, the owner of an example is the device for
        which the example was generated.
      key: `KEY` in the specification `natural:KEY` (see `owner_key`); unused here, because the owners are already given
        in the argument `owner`.

    Raises:
      InputError: a device gets no example.
    """
    order = np.argsort(owner, kind="stable")
    if not named:
        parts = np.split(order, np.searchsorted(owner, np.arange(devices + 1), sorter=order))[1:-1]
    else:
        groups = [rng.permutation(group) for group in np.split(order, np.flatnonzero(np.diff(owner[order])) + 1)]
        parts = _merge_owners(groups, devices, rng) if len(groups) >= devices else _split_owners(groups, devices)
    if empty := [n for n, part in enumerate(parts) if not len(part)]:
        raise InputError(f"partition 'natural' leaves device {empty[0]} without examples; use fewer devices")
    return [part[: most or None] for part in parts]


def _merge_owners(groups: Parts, devices: int, rng: np.random.Generator) -> Parts:
    """Merge the examples of consecutive owners so that all devices get about equally many examples.

    The examples of each device are shuffled.
    """
    parts = []
    place = 0
    examples = sum(map(len, groups))
    for remaining in reversed(range(devices)):
        end = place + 1
        size = len(groups[place])
        while end < len(groups) - remaining and size + len(groups[end]) / 2 <= examples / (remaining + 1):
            size += len(groups[end])
            end += 1
        end = end if remaining else len(groups)
        parts.append(rng.permutation(np.concatenate(groups[place:end])))
        place = end
        examples = examples - len(parts[-1])
    return parts


def _split_owners(groups: Parts, devices: int) -> Parts:
    """Spread the examples of each owner over one or more devices; owners with more examples get more devices."""
    sizes = np.array(list(map(len, groups)))
    return [part for group, count in zip(groups, _round_sizes(sizes / sizes.sum(), devices), strict=True)
            for part in np.array_split(group, count)]  # fmt: skip


def owner_key(spec: str) -> str:
    """Return the name of the field that holds each example's owner, such as `speaker` in `natural:speaker`.

    The field is a column of a table, a feature of a TensorFlow dataset or an array in a NumPy archive. The result is
    empty if `spec` names no field.

    Args:
      spec: name of a partition in `PARTITIONS`, with its arguments; may be empty.

    Raises:
      InputError: the name is unknown, or an argument is malformed.

    Examples:
      >>> ddjax.data.owner_key("natural:speaker")
      'speaker'
      >>> ddjax.data.owner_key("dirichlet")
      ''
    """
    if not spec:
        return ""
    choice = PARTITIONS.parse(spec)
    return str(choice.arguments[0]) if choice.entry.by_owner and choice.arguments else ""


def index_file(spec: str) -> str:
    """Return the path in the specification `indices:FILE`; empty for any other partition."""
    name, _, path = spec.partition(":")
    return path if name in PARTITIONS and PARTITIONS[name].build is read_index_file else ""


def describe_partition(spec: str, alpha: float) -> str:
    """Describe a partition with its parameters in one line, as in `iid: devices get examples uniformly at random`."""
    choice = PARTITIONS.parse(spec)
    text = f"{spec}, alpha {alpha:g}" if "dirichlet_alpha" in choice.entry.uses else spec
    summary = _SUMMARIES.get(choice.entry.build, "").format(*choice.arguments, 2)
    return f"{text}: {summary}" if summary else text


_SUMMARIES: dict[Callable[..., Parts], str] = {
    iid: "devices get examples uniformly at random",
    dirichlet: "label skew, with a Dirichlet distribution over the classes for each device",
    class_shares: 'label and quantity skew, the "Dirichlet" split of PFLlib, NIID-Bench and Flower',
    shards: "each device gets two shards of the examples, which are sorted by class",
    pathological: "classes per device: {}",
    quantity_skew: "devices differ only in their number of examples",
    natural: "devices get the examples of their owners",
    overlap.overlapping_iid: "each device draws its examples uniformly from all, with replacement",
    overlap.overlapping_dirichlet: "label skew as with dirichlet, but devices draw their examples with replacement",
    read_index_file: "the file lists each device's training examples, counted from 0",
}
_ALPHA = ("dirichlet_alpha",)
PARTITIONS.add(PartitionEntry("iid", iid))
PARTITIONS.add(PartitionEntry("dirichlet", dirichlet, uses=_ALPHA, by_label=True))
PARTITIONS.add(PartitionEntry("class_shares", class_shares, uses=_ALPHA, by_label=True))
PARTITIONS.add(PartitionEntry("shards", shards, by_label=True))
PARTITIONS.add(
    PartitionEntry("pathological", pathological, (Argument("K", integer_in_range(1), optional=True),), by_label=True)
)
PARTITIONS.add(PartitionEntry("quantity", quantity_skew, uses=_ALPHA))
PARTITIONS.add(PartitionEntry("natural", natural, (Argument("KEY", optional=True),), by_owner=True))
PARTITIONS.add(PartitionEntry("indices", read_index_file, (Argument("FILE"),)))
for _entry in overlap.ENTRIES:
    PARTITIONS.add(_entry)


def apply_partition(
    name: str,
    labels: np.ndarray,
    devices: int,
    rng: np.random.Generator,
    alpha: float = 0.5,
    examples_per_device: int = 0,
) -> Parts:
    """Divide examples among devices.

    Args:
      name: name of a partition in `PARTITIONS`, with its arguments. Partitions by owner and partitions from a file are
        not supported here.
      labels: targets of the examples: integer labels `[M]`, or floating-point numbers to predict `[M, K]`.
      devices: number of devices `N`.
      rng: source of all randomness.
      alpha: Dirichlet concentration. Smaller values give more label skew (`dirichlet`), more quantity skew
        (`quantity`), or more of both (`class_shares`, which PFLlib, NIID-Bench and Flower call "Dirichlet").
      examples_per_device: mean number of examples per device; 0 to divide all `M` examples.

    Returns:
      One array per device, with the row numbers of its examples. The arrays are not empty, and are disjoint unless the
      partition is `overlapping_iid` or `overlapping_dirichlet`.

    Raises:
      InputError: the name is unknown, the partition needs labels but the targets are for regression, there are too few
        examples, or `alpha` is not in (0, 1e6].

    Examples:
      >>> labels = np.arange(900) % 3
      >>> for alpha in (100, 0.1):  # examples per class on each of four devices
      ...     parts = ddjax.data.apply_partition("dirichlet", labels, 4, np.random.default_rng(1), alpha, 30)
      ...     print([np.bincount(labels[part], minlength=3).tolist() for part in parts])
      [[10, 8, 12], [10, 10, 10], [7, 7, 16], [8, 9, 13]]
      [[0, 29, 1], [30, 0, 0], [0, 30, 0], [0, 14, 16]]
    """
    choice = PARTITIONS.parse(name)
    entry = choice.entry
    if entry.by_owner:
        raise InputError(f"partition {name!r} needs the owners of examples, not their labels; use make_problem")
    if index_file(name):
        raise InputError(f"partition {name!r} counts all training examples of a dataset; use make_problem")
    alternatives = "overlapping_iid" if entry.overlaps else "iid, quantity or natural"
    if entry.by_label and labels.ndim > 1 and labels.dtype.kind != "f":
        raise InputError(f"partition {name!r} needs one class label for each example; use {alternatives}")
    if entry.by_label and labels.dtype.kind == "f":
        raise InputError(
            f"partition {name!r} needs labels, but this dataset has numbers to predict; use {alternatives}"
        )
    total = examples_per_device * devices or len(labels)
    remedy = overlap.suggest_overlap(entry.by_label)
    if entry.overlaps:
        if examples_per_device < 1:
            raise InputError(f"partition {name!r} needs --examples_per_device, the number that each device draws")
        overlap.check_draws(devices, examples_per_device)
    elif len(labels) < devices:
        raise InputError(
            f"{len(labels)} private examples are too few for {devices} devices; "
            f"use fewer devices or a smaller reference set, or {remedy}"
        )
    elif not 0 < total <= len(labels):
        raise InputError(
            f"{devices} devices × {examples_per_device} examples need {total} private examples, but only "
            f"{len(labels)} are left besides the reference set; use fewer, or {remedy}"
        )
    if not 0 < alpha <= 1e6:
        raise InputError(f"dirichlet_alpha must be a positive number up to 1e6, got {alpha}")
    with run_exclusively():
        return choice.build(labels, total, devices, rng, alpha)
