"""Local test sets: examples that a device holds out from training, and on which only that device is evaluated."""

from collections.abc import Sequence

import numpy as np

from ddjax.errors import InputError


def hold_out_local_tests(
    parts: Sequence[np.ndarray],
    share: float,
    rng: np.random.Generator,
    coins: bool = False,
    originals: np.ndarray | None = None,
) -> tuple[Sequence[np.ndarray], np.ndarray, np.ndarray]:
    """Hold out a share of each device's examples at random.

    A device keeps at least one example. If `share` times its number of examples rounds to 0, it holds out nothing.

    Args:
      parts: for each device, the rows of its examples.
      share: share of the examples to hold out; with 0, nothing is held out and `rng` is not used.
      rng: source of all randomness.
      coins: whether to hold out each example independently, with `share` as its probability. The number of these
        examples is then random.
      originals: a result of `find_copies`. An example is held out only if no device trains on a copy of it.

    Returns:
      A tuple of the rows that each device keeps, the held-out rows `[P]`, and the device `[P]` of each held-out row.

    Raises:
      InputError: the share is outside [0, 1), or it is so small that no device holds out an example.
    """
    if not 0 <= share < 1:
        raise InputError(f"private_test must be at least 0 and below 1, got {share}")
    if not share:
        return parts, np.zeros(0, int), np.zeros(0, int)
    sizes = [
        min(rng.binomial(len(part), share) if coins else round(share * len(part)), len(part) - 1) for part in parts
    ]
    if not any(sizes):
        raise InputError(
            f"private_test {share:g} holds out no example, because no device has more than {max(map(len, parts))}; "
            "use a larger share, fewer devices or more examples per device"
        )
    shuffled = [rng.permutation(part) for part in parts]
    if originals is not None:
        shuffled, sizes = _hold_out_with_copies(parts, originals, share, rng)
    rows = np.concatenate([part[:size] for part, size in zip(shuffled, sizes, strict=True)])
    return (
        [part[size:] for part, size in zip(shuffled, sizes, strict=True)],
        rows,
        np.repeat(np.arange(len(parts)), sizes),
    )


def _hold_out_with_copies(
    parts: Sequence[np.ndarray], originals: np.ndarray, share: float, rng: np.random.Generator
) -> tuple[list[np.ndarray], list[int]]:
    """Begin each part with its copies of a random share of all originals; also count these rows."""
    candidates = rng.permutation(np.unique(originals[np.concatenate(parts)]))
    is_held = np.zeros(len(originals), bool)
    is_held[candidates[: round(share * len(candidates))]] = True
    for part in parts:
        if is_held[originals[part]].all():
            is_held[originals[part[0]]] = False
    masks = [is_held[originals[part]] for part in parts]
    if not any(map(np.any, masks)):
        raise InputError("private_test holds out no example that lacks a copy in training; use a larger share")
    ordered = [part[np.argsort(~mask, kind="stable")] for part, mask in zip(parts, masks, strict=True)]
    return ordered, [int(mask.sum()) for mask in masks]
