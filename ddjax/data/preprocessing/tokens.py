"""Token ids of texts: words are hashed, so that devices need not agree on a vocabulary first."""

import functools
import re
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from ddjax.data.dataset import Dataset, Raw
from ddjax.data.limits import check_memory
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.models import MODELS
from ddjax.text import format_count

VOCABULARY = 4096  # number of ids; 0 stands for no word
DEFAULT_LENGTH = 64  # tokens, for models whose cost or whose parameters grow with the length
_WORD = re.compile(r"\w+(?:['’]\w+)?|[^\w\s]")


def tokenize(
    train: Sequence[str], test: Sequence[str], max_length: int | None = DEFAULT_LENGTH
) -> tuple[np.ndarray, np.ndarray, tuple[str, ...]]:
    """Convert texts to token ids.

    A text is converted to lower case and split into words and punctuation marks, which count as words. The id of a word
    is the CRC-32 of the word, modulo 4,095, plus 1 (hashing as in Weinberger et al., ICML 2009). Different words may
    collide on one id. Words that occur in no training text get their ids in the same way. `L` is the length of the
    longest training text, but at most `max_length`; shorter texts are padded with the id 0, and longer texts are cut.

    Args:
      train: `M` training texts.
      test: `T` test texts.
      max_length: number of words; `None` for the smallest power of two, from 64, that 99 % of the training texts fit.

    Returns:
      Token ids `[M, L]` of the training texts and `[T, L]` of the test texts, both int32, and notes for the user.
    """
    ids, different = _hash_texts(train)
    lengths = np.array([*map(len, ids)] or [0])
    if max_length is None:
        usual = int(np.quantile(lengths, 0.99, method="lower"))
        max_length = max(DEFAULT_LENGTH, 2 ** (usual - 1).bit_length())
    length = max(1, min(int(lengths.max()), max_length))
    notes = [f"the training texts have {different:,} different words; each is hashed to one of {VOCABULARY - 1:,} ids"]
    if empty := sum(not len(text) for text in ids):
        notes.append(f"{empty:,} of {len(ids):,} training texts are empty")
    if cut := (lengths > length).sum():
        notes.append(f"{cut:,} of {len(ids):,} training texts have more than {length} words and are cut (--max_length)")
    return _stack_ids(ids, length), token_ids(test, length), tuple(notes)


def text_attributes(
    train: Sequence[str], test: Sequence[str], options: ReadOptions, notes: Sequence[str] = ()
) -> dict[str, Any]:
    """Tokenize the texts, and return keyword arguments for `Dataset`; the tokenizer's notes come after `notes`."""
    default = None if options.whole_texts else DEFAULT_LENGTH
    x_train, x_test, about = tokenize(train, test, options.max_length or default)
    raw = Raw(train, test, notes=about)
    return {"x_train": x_train, "x_test": x_test, "tokens": True, "notes": (*notes, *about), "raw": raw}


def apply_tokenizers(dataset: Dataset, models: Sequence[str], max_length: int = 0) -> Dataset:
    """Tokenize the texts of a dataset again, with the tokenizers of pretrained models (see `Pretrained.token_ids`).

    Args:
      dataset: dataset whose inputs were texts.
      models: names of the models. Each model's token ids form one block; the blocks are padded to equal width and
        concatenated along axis 1. For an empty name, words are hashed to ids as in `tokenize`.
      max_length: number of tokens after which texts are cut; 0 for 64.

    Raises:
      InputError: a model cannot read `max_length` tokens.
    """
    for model in filter(None, models):
        if max_length > (limit := MODELS[model].pretrained.longest):
            raise InputError(f"--max_length={max_length} is too large for {model}, which reads at most {limit} tokens")
    length = max_length or DEFAULT_LENGTH
    raw: Any = dataset.raw
    parts = [MODELS[m].pretrained.token_ids(raw.train, length) if m else dataset.x_train for m in models]
    width = max(part.shape[1] for part in parts)
    tokenizer = "+".join(models)
    x_train = np.concatenate([np.pad(part, ((0, 0), (0, width - part.shape[1]))) for part in parts], 1)
    x_test = token_ids(raw.test, x_train.shape[1], tokenizer)
    notes = dataset.notes if "" in models else tuple(note for note in dataset.notes if note not in raw.notes)
    for model, part in zip(models, parts, strict=True):
        if not model:
            continue
        note = f"devices with {model} get its tokens"
        full = int((part > 0).all(1).sum()) if part.shape[1] == length else 0
        if full:
            note += f"; {full:,} of {len(part):,} training texts fill {length} tokens, and are cut (--max_length)"
        notes += (note,)
    source = dict(dataset.source) | {"tokenizer": tokenizer}
    dataset = dataset._replace(x_train=x_train, x_test=x_test, notes=notes, source=source)
    return with_next_tokens(dataset, MODELS[tokenizer].pretrained.vocabulary) if dataset.next_token else dataset


def build_vocabulary(texts: Sequence[str]) -> tuple[str, ...]:
    """Name each token id from 1 to 4,095 after the most frequent word in `texts` that hashes to this id."""
    names = [f"(id {number})" for number in range(1, VOCABULARY)]
    for word, _ in reversed(Counter(word for text in texts for word in _split_words(text)).most_common()):
        names[_hash_word(word) - 1] = word
    return tuple(names)


def with_next_tokens(dataset: Dataset, names: tuple[str, ...]) -> Dataset:
    """Turn a text dataset into one for next-token prediction: the last token of each text becomes its target.

    Texts with fewer than two tokens are dropped.

    Args:
      dataset: dataset of texts, whose targets are ignored.
      names: names of all tokens; the class label of a token is its id minus 1.

    Raises:
      InputError: all training texts, or all test texts, have fewer than two tokens.
    """
    raw: Any = dataset.raw
    lengths = [(x > 0).sum(1) for x in (dataset.x_train, dataset.x_test)]
    train, test = (np.flatnonzero(length > 1) for length in lengths)
    if not len(train) or not len(test):
        raise InputError("no text for training or none for testing has two tokens, so there is no token to predict")

    def ended(x: np.ndarray, last: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        places = np.arange(x.shape[1]) == last[:, None]
        return np.where(places, 0, x)[:, :-1], x[places] - 1

    x_train, y_train = ended(dataset.x_train[train], lengths[0][train] - 1)
    x_test, y_test = ended(dataset.x_test[test], lengths[1][test] - 1)
    notes = [f"{(lengths[0][train] - 1).sum():,} tokens to predict in {format_count(len(train), 'training text')}"]
    if single := sum(map(len, lengths)) - len(train) - len(test):
        notes.append(f"left out {format_count(single, 'text')} with fewer than two tokens")
    if raw:
        texts, tests = ([part[row] for row in rows] for part, rows in ((raw.train, train), (raw.test, test)))
        raw = Raw(texts, tests, notes=(*raw.notes, *notes))
    return dataset._replace(
        x_train=x_train, y_train=y_train, x_test=x_test, y_test=y_test, outputs=len(names), classes=names,
        owner=None if dataset.owner is None else dataset.owner[train], notes=(*dataset.notes, *notes),
        source=dict(dataset.source) | {"next_token": True}, raw=raw,
    )  # fmt: skip


def token_ids(texts: Sequence[str], length: int, tokenizer: str = "", ends: bool = False) -> np.ndarray:
    """Convert `M` texts to token ids `[M, length]`.

    If `tokenizer` is empty, words are hashed as in `tokenize`. Otherwise, `tokenizer` holds model names joined by `+`,
    as in `apply_tokenizers`. Long texts keep their first tokens, or their last tokens if `ends` is true.
    """
    parts = []
    models = tokenizer.split("+")
    for model in models:
        width = length // len(models)
        if model:
            ids = MODELS[model].pretrained.token_ids(texts, width, ends)
        else:
            hashed, _ = _hash_texts(texts)
            ids = _stack_ids([text[-width:] if ends else text for text in hashed], width)
        parts.append(np.pad(ids, ((0, 0), (0, width - ids.shape[1]))))
    return np.concatenate(parts, 1)


def truncation_notes(texts: Sequence[str], length: int, tokenizer: str = "") -> list[str]:
    """Return a warning if some of the texts are too long for `length` token ids, and are therefore truncated."""
    models = len(tokenizer.split("+"))
    longer = token_ids(texts, length + models, tokenizer).reshape(len(texts), models, -1)
    if not (count := int(longer[:, :, -1].any(1).sum())):
        return []
    return [
        f"{count:,} of {len(texts):,} texts are cut, because the models read {length // models} tokens, as in training"
    ]


def _split_words(text: str) -> list[str]:
    return _WORD.findall(text.lower())


def _hash_texts(texts: Sequence[str]) -> tuple[list[np.ndarray], int]:
    """Return the token ids of each text, and the number of distinct words."""
    hash_once = functools.cache(_hash_word)
    ids = [np.array([*map(hash_once, _split_words(text))], np.int16) for text in texts]
    return ids, hash_once.cache_info().currsize


def _stack_ids(texts: Sequence[np.ndarray], length: int) -> np.ndarray:
    """Cut or pad the token ids of `M` texts to `[M, length]`."""
    check_memory(f"an array of {len(texts):,} texts", 4 * len(texts) * length, f"set --max_length below {length}")
    array = np.zeros((len(texts), length), np.int32)
    for row, text in zip(array, texts, strict=True):
        row[: len(text)] = text[:length]
    return array


def _hash_word(word: str) -> int:
    return zlib.crc32(word.encode()) % (VOCABULARY - 1) + 1


def ids_reader(dataset: Dataset, standardize: str) -> Callable[[np.ndarray, np.ndarray], np.ndarray]:
    """Return a function `(x, rows) → x[rows]` that selects rows of token ids and casts them to int32.

    Raise `InputError` if the dataset's token ids are invalid, or if `standardize` asks for any scaling.
    """
    _check_tokens(dataset)
    if standardize not in ("", "none"):
        raise InputError(f"token ids are not standardized; leave out --standardize={standardize}")
    return lambda x, rows: x[rows].astype(np.int32, copy=False)


def _check_tokens(dataset: Dataset) -> None:
    for split, x in (("train", dataset.x_train), ("test", dataset.x_test)):
        if x.dtype.kind not in "iu" or x.ndim != 2:
            raise InputError(
                f"token ids must be integers [examples, length], but x_{split} is {x.dtype} {list(x.shape)}; "
                "use tokens=False for other inputs"
            )
        if x.size and not 0 <= x.min() <= x.max() < 2**31:
            raise InputError(f"token ids must be in [0, {2**31 - 1}], but x_{split} ranges from {x.min()} to {x.max()}")
