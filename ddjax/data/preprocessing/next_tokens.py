"""Text datasets for next-token prediction."""

import re
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from ddjax.data.copies import find_copies
from ddjax.data.dataset import Dataset
from ddjax.data.partitioning.clients import draw_test_rows
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.preprocessing.arrays import as_token_ids
from ddjax.data.preprocessing.padding import Padding, infer_padding
from ddjax.data.preprocessing.tokens import DEFAULT_LENGTH, build_vocabulary, text_attributes, with_next_tokens
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError
from ddjax.types import Problem

LONGEST = 48  # words of an example; few texts of this length exceed 64 tokens of a pretrained tokenizer
_WORD = re.compile(r"\S+")


def from_documents(
    train: Sequence[str],
    test: Sequence[str],
    options: ReadOptions,
    source: str,
    owner: np.ndarray | None = None,
    owners: tuple[str, ...] = (),
    notes: tuple[str, ...] = (),
) -> Dataset:
    """Make a dataset for next-token prediction from documents; see `tokens.with_next_tokens`.

    Args:
      train: texts for training; a text of more than 48 words, or ¾ of `options.max_length`, becomes several examples.
      test: texts for testing; if there are none, a fifth of the examples is drawn for testing.
      options: seed and partition, for drawing the test examples.
      source: source of the texts, for use in error messages.
      owner: owner (such as the author) of each training text, as an index into `owners`.
      owners: names of the owners.
      notes: messages to the user, which are put at the start of `Dataset.notes`.

    Raises:
      InputError: there are fewer than five examples.
    """
    length = max(2, LONGEST * (options.max_length or DEFAULT_LENGTH) // DEFAULT_LENGTH)
    texts, rows = _chunk_texts(train, length)
    tests, _ = _chunk_texts(test, length)
    if len(texts) > len(train):
        notes += (f"texts of more than {length} words are cut, and each part is an example",)
    positions = None
    if not tests:
        if index_file(options.partition) and len(texts) != len(train):  # its indices cannot count parts of texts
            options = options._replace(partition="")
        originals = find_copies([np.array(texts, object)], ignored_by=options.ignores_copies)
        order, tested, about, positions = draw_test_rows(
            len(texts), source, options, None if owner is None else owner[rows], originals
        )
        tests = [texts[n] for n in tested]
        texts = [texts[n] for n in order]
        rows = rows[order]
        notes = notes + about
    none: Any = np.zeros(0, np.int32)
    dataset = Dataset(none, none, none, none, 1, None if owner is None else owner[rows], owners=owners, rows=positions)
    return with_next_tokens(dataset._replace(**text_attributes(texts, tests, options, notes)), build_vocabulary(texts))


def from_token_ids(dataset: Dataset, vocabulary_size: int, source: str) -> Dataset:
    """Make a dataset for next-token prediction from one whose inputs are the ids `[M, L]` of a user's tokenizer.

    Raises:
      InputError: an id is out of range, or the texts are not padded with the id 0 at their ends. `source` names them.
    """
    train, test = (as_token_ids(x, vocabulary_size, f"{source}: x") for x in (dataset.x_train, dataset.x_test))
    has_gaps = any(((x[:, :-1] == 0) & (x[:, 1:] > 0)).any() for x in (train, test))
    if has_gaps or (infer_padding([train]) or Padding()) != Padding():
        raise InputError(
            f"{source}: --task=next_token takes the id 0 only as padding, and padding only as zeros after a text; for "
            "other ids, give the ids to predict as y, with your own --loss"
        )
    notes = (*dataset.notes, "the id 0 is padding, which is never predicted")
    source_of_ids = {"vocabulary_size": vocabulary_size}
    dataset = dataset._replace(x_train=train, x_test=test, tokens=True, source=source_of_ids, notes=notes)
    return with_next_tokens(dataset, tuple(map(str, range(1, vocabulary_size))))


def _chunk_texts(texts: Sequence[str], length: int) -> tuple[list[str], np.ndarray]:
    """Cut texts into chunks of at most `length` words; also return the index of each chunk's text."""
    pieces, rows = [], []
    for row, text in enumerate(texts):
        words = [*_WORD.finditer(text)]
        for start in range(0, len(words), length):
            part = words[start : start + length]
            pieces.append(text[part[0].start() : part[-1].end()])
            rows.append(row)
    return pieces, np.array(rows, int)


def truncate_evaluation_texts(problem: Problem, seed: int) -> Problem:
    """Replace the evaluation and reference texts by random prefixes; the target of a prefix is its next token.

    All tokens are equally likely to become a target, except that the first token of a text never does. A text may
    therefore yield several prefixes or none. The number of examples does not change, in total or on any device.
    """
    rng = np.random.default_rng([seed, 3])  # independent of the draws of the problem

    def draw(x: Any, y: Any, holders: Any = None) -> Any:
        x = np.asarray(x)
        y = np.asarray(y)
        common = np.zeros(len(x), int) if holders is None else np.asarray(holders)
        x = np.take_along_axis(x, np.argsort(x == 0, axis=1, kind="stable"), 1)  # noise has gaps
        lengths = (x > 0).sum(1)
        text = np.repeat(np.arange(len(x)), lengths)
        before = np.arange(len(text)) - np.repeat(np.cumsum(lengths) - lengths, lengths) + 1
        order = np.lexsort((rng.random(len(text)), common[text]))
        holder = common[text[order]]
        place = np.arange(len(order)) - np.searchsorted(holder, holder)
        quota = np.bincount(common)[holder]
        is_kept = place < quota
        rows = np.sort(order[is_kept])
        text = text[rows]
        before = before[rows]
        following = np.append(x, np.zeros((len(x), 1), x.dtype), 1)[text, before] - 1
        y = np.where(before == lengths[text], y[text], following).astype(y.dtype)
        x = x[text] * (np.arange(x.shape[1]) < before[:, None])
        return (x, y) if holders is None else (x, y, common[text])

    labels = problem.reference_labels
    reference, y = draw(problem.reference, np.zeros(len(problem.reference), np.int32) if labels is None else labels)
    x_test, y_test = draw(problem.x_test, problem.y_test)
    return problem._replace(
        reference=reference,
        reference_labels=None if labels is None else jax.device_put(y),
        x_test=x_test,
        y_test=jax.device_put(y_test),
        private_test=problem.private_test and draw(*problem.private_test),
        new_devices=problem.new_devices and draw(*problem.new_devices),
    )
