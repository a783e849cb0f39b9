"""The 80 characters of LEAF's Shakespeare dataset (Caldas et al., 2018), as token ids and as classes."""

import re
import string
from collections.abc import Sequence

import numpy as np

_ALPHABET = "".join(sorted(string.ascii_letters + string.digits + "\n !\"&'(),-.:;>?[]}"))
CLASSES = tuple({"\n": "newline", " ": "space"}.get(character, character) for character in _ALPHABET)
VOCABULARY_SIZE = len(_ALPHABET) + 1  # the id 0 is padding
WINDOW = 80  # characters per example


def encode_characters(texts: Sequence[str], length: int) -> np.ndarray:
    """Convert texts to token ids `[M, length]` uint8, which are the class labels plus 1; unknown characters are spaces.

    Raises:
      ValueError: a text has another length.
    """
    if any(len(text) != length for text in texts):
        raise ValueError(f"a text does not have {length} characters")
    ids = np.full(256, _ALPHABET.index(" ") + 1, np.uint8)
    ids[list(_ALPHABET.encode())] = np.arange(1, VOCABULARY_SIZE)
    codes = re.sub(r"[^\x00-\x7f]", " ", "".join(texts)).encode()
    return ids[np.frombuffer(codes, np.uint8)].reshape(-1, length)
