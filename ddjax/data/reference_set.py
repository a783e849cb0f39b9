"""The reference set as the devices receive it, and its price in bytes."""

import dataclasses
import math
from typing import NotRequired, TypedDict

import jax
import numpy as np

from ddjax.data.dataset import INPUT_FIELDS, Dataset
from ddjax.errors import InputError
from ddjax.types import Problem


class ReferenceRecord(TypedDict):
    """Metadata of the reference set: its source, how many of its examples each device holds, and its size in bytes.

    `mismatches` are warnings that its inputs seem to have another scale than the private ones. `bits` is present if
    its numbers are rounded, and `is_raw` if some devices receive raw examples instead of their features.
    """

    source: str
    known: int
    labels: bool
    bytes_per_device: int
    bytes_to_distribute: int
    mismatches: NotRequired[list[str]]
    bits: NotRequired[int]
    is_raw: NotRequired[bool]


@dataclasses.dataclass(frozen=True)
class ReferenceSet:
    """The reference set of a problem, with all that determines its price.

    Attributes:
      dataset: the dataset of the devices; inputs travel as it stores them, so that a pixel takes one byte.
      problem: the problem, whose field `reference` has the inputs.
      source: the name of another dataset, or `noise`, which is made from a shared seed; empty for the training data.
      shares: the share `[N]` of the columns that each device sees, and pays for; `None` if all get all.
      raw_bytes: size of an example before its features were computed; devices get that if it is smaller. 0 if unknown.
      bits: bits per number after `round`; 0 if the inputs are exact.
      levels: how many numbers describe the levels of that rounding.
    """

    dataset: Dataset
    problem: Problem
    source: str
    shares: np.ndarray | None = None
    raw_bytes: float = 0
    bits: int = 0
    levels: int = 0

    @property
    def _count(self) -> int:
        """Number of examples that a device knows."""
        mask = self.problem.known
        return len(self.problem.reference) if mask is None else int(np.asarray(mask[0]).sum())

    @property
    def _number_bytes(self) -> int:
        return min(self.dataset.x_train.dtype.itemsize, self.problem.reference.dtype.itemsize)

    def describe(self) -> ReferenceRecord:
        """Return the record of the set, with its size in memory and the bytes that it takes to distribute it.

        Raises:
          InputError: the set was rounded, but raw examples are smaller all the same.
        """
        inputs = self.problem.reference
        labels = self.problem.reference_labels
        if not len(inputs):
            return {"source": self.source, "known": 0, "labels": False, "bytes_per_device": 0, "bytes_to_distribute": 0}
        count = self._count
        label_bytes = 0 if labels is None else count * labels.nbytes // len(labels)
        tokenizers = str(self.dataset.source.get("tokenizer", "")).count("+") + 1  # which all read the same texts
        numbers = count * (inputs.size // len(inputs) // tokenizers)
        input_bytes = math.ceil(numbers * (self.bits / 8 or self._number_bytes)) + self.levels * self._number_bytes
        is_free = self.source == "noise"
        shares = np.ones(self.problem.network.devices) if self.shares is None or is_free else self.shares
        sent = np.minimum(shares * input_bytes, count * self.raw_bytes or np.inf)
        record = ReferenceRecord(
            source=self.source or "the training data",
            known=count,
            labels=labels is not None,
            bytes_per_device=round(shares.max() * (count * inputs.nbytes // len(inputs) + label_bytes)),
            bytes_to_distribute=0 if is_free else round(sent.sum()) + len(shares) * label_bytes,
        )
        if not is_free and (sent < shares * input_bytes).any():
            if self.bits:
                raise InputError(
                    f"--reference_bits saves nothing, because a raw example has {self.raw_bytes:,.0f} bytes"
                )
            record["is_raw"] = True
        if self.bits:
            record["bits"] = self.bits
        return record

    def round(self, bits: int) -> ReferenceSet:
        """Round the inputs to the nearest of `2 ** bits` levels.

        Images share evenly spaced levels. Each column of a table, and each channel of signals, has its own levels,
        which lie at the means of its quantiles, if that is more accurate and still saves traffic.

        Raises:
          InputError: the inputs are no measurements, have fewer bits already, or are not sent.
        """
        self._check_roundable(bits)
        dtype = self.problem.reference.dtype
        x = np.asarray(self.problem.reference, float)
        has_range_per_column = x.ndim == 2 or "signals" in self.dataset.source
        axes = tuple(range(x.ndim - 1)) if has_range_per_column else None
        low = x.min(axes)
        step = np.ptp(x, axes) / (2**bits - 1)
        rounded = low + step * np.round((x - low) / np.where(step > 0, step, 1))
        num_levels = np.full(low.size, 2)  # two numbers describe evenly spaced levels
        saved_bits = self._count * (x[0].size // low.size) * (8 * self._number_bytes - bits)
        if has_range_per_column and 8 * self._number_bytes * 2**bits < saved_bits:
            for column in range(low.size):
                exact = x[..., column]
                levels, candidate = _round_to_quantiles(exact, bits)
                if np.square(candidate - exact).sum() < 0.99 * np.square(rounded[..., column] - exact).sum():
                    rounded[..., column] = candidate
                    num_levels[column] = len(levels)
        if dtype.kind in "biu":
            rounded = np.round(rounded)
        problem = self.problem._replace(reference=jax.device_put(rounded.astype(dtype)))
        return dataclasses.replace(self, problem=problem, bits=bits, levels=int(num_levels.sum()))

    def _check_roundable(self, bits: int) -> None:
        inputs = self.problem.reference
        are_pixels = inputs.dtype in (np.uint8, np.uint16) and inputs.ndim > 2
        if self.dataset.tokens:
            reason = "would turn token ids into other tokens"
        elif INPUT_FIELDS in self.dataset.source:
            reason = "needs inputs that are one array of numbers"
        elif inputs.dtype.kind in "iu" and not are_pixels:
            reason = "would garble integers that may be ids or categories (give measurements as floats)"
        elif not len(inputs) or self.source == "noise":
            reason = f"has no effect, because the reference set {self.source} costs no bytes"
        elif bits > (stored := 8 * self._number_bytes):
            reason = f"would add traffic, because the inputs have only {stored} bits per number"
        else:
            return
        raise InputError(f"--reference_bits={bits} {reason}; leave this flag out")


def _round_to_quantiles(x: np.ndarray, bits: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the distinct means of `2 ** bits` equally large parts of the sorted numbers, and the nearest for each."""
    levels = np.unique([part.mean() for part in np.array_split(np.sort(x, None), min(2**bits, x.size))])
    return levels, levels[np.searchsorted((levels[1:] + levels[:-1]) / 2, x)]
