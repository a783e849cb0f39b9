"""Segmentation masks that lie among the images of a folder, and that would become examples or classes."""

import collections
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from ddjax.extensions.media.images import decode_images
from ddjax.extensions.readers.files import Parts

_MASK_WORD = re.compile(r"mask|segm|annot|trimap|ground.?truth|(?<![a-z])(gt|seg|labels?)(?![a-z])", re.IGNORECASE)
_PROBED = 8  # files
_FEW_SHADES = 4


def find_masks(root: Path, files: Sequence[Parts]) -> list[Parts]:
    """Return the files that are masks both by their names and by their content; usually, there are none."""
    for suspects in _list_suspects(files):
        if 0.1 * len(files) < len(suspects) < len(files) and _measure_detail(root, suspects) < 0.05:
            images = sorted({*files}.difference(suspects))
            if _measure_detail(root, images) > 0.3:
                return suspects
    return []


def _list_suspects(files: Sequence[Parts]) -> Iterator[list[Parts]]:
    """Yield the files with each word such as `mask` in their paths, and those of each suffix that have a namesake."""
    groups = collections.defaultdict(list)
    names = [os.path.splitext("/".join(parts)) for parts in files]
    stems = collections.Counter(stem for stem, _ in names)
    for parts, (stem, suffix) in zip(files, names, strict=True):
        for word in {match[0].lower() for match in _MASK_WORD.finditer(stem)}:
            groups[word].append(parts)
        if stems[stem] > 1:
            groups[suffix].append(parts)
    yield from (groups[key] for key in sorted(groups))


def _measure_detail(root: Path, files: Sequence[Parts]) -> float:
    """Return the median fraction of an image's pixels that do not have one of its few most frequent shades."""
    fractions = []
    for parts in files[:: len(files) // _PROBED + 1]:
        pixels, _ = decode_images([root.joinpath(*parts)], str(root), "L")
        counts = np.sort(np.bincount(pixels.ravel()))
        fractions.append(counts[:-_FEW_SHADES].sum() / pixels.size)
    return float(np.median(fractions))
