"""Token ids that users have padded: which id they pad with, and how to bring the texts to another length."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np


class Padding(NamedTuple):
    """Id with which texts are padded, and whether it precedes the text instead of following it."""

    token: int = 0
    precedes: bool = False


def may_be_tokens(x: Any) -> bool:
    """Return whether `x` has the form of token ids: integers `[M, L]`."""
    return x.ndim == 2 and x.dtype.kind in "iu"


def infer_padding(arrays: Sequence[np.ndarray]) -> Padding | None:
    """Find the id that fills one end of the texts `[M, L]`, to varying lengths; `None` if no text is padded."""
    candidates = []
    for precedes in (False, True):
        parts = [x[:, ::-1] if precedes else x for x in arrays if x.size]
        tokens, counts = np.unique(np.concatenate([x[:, -1] for x in parts] or [np.zeros(0)]), return_counts=True)
        for token in tokens[np.argsort(-counts)[:3]]:
            masks = [x[:, 1:] == token for x in parts]  # some tokenizers also begin a text with this id
            runs = np.concatenate([mask.sum(1) for mask in masks])
            is_suffix = all((mask[:, :-1] <= mask[:, 1:]).all() for mask in masks)
            is_filler = runs.max() > 1 or token == min(x.min() for x in parts)
            if is_suffix and is_filler and any(np.ptp(mask.sum(1)) for mask in masks):
                candidates.append(Padding(int(token), precedes))
    return min(candidates, key=lambda padding: padding.token != 0, default=None)


def fit_length(x: np.ndarray, length: int, padding: Padding) -> np.ndarray:
    """Pad or cut token ids `[M, L]` to `[M, length]`, at the end at which they are padded."""
    x = x[:, -length:] if padding.precedes else x[:, :length]
    missing = length - x.shape[1]
    return np.pad(x, ((0, 0), (missing, 0) if padding.precedes else (0, missing)), constant_values=padding.token)


def pad_to_longest(arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Pad arrays of token ids to one length; arrays of equal lengths, or of another kind, are returned as they are."""
    if not all(map(may_be_tokens, arrays)) or len(lengths := {x.shape[1] for x in arrays}) < 2:
        return [*arrays]
    padding = infer_padding(arrays := [np.asarray(x) for x in arrays]) or Padding()
    return [fit_length(x, max(lengths), padding) for x in arrays]
