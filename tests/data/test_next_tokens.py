"""Texts from which models learn to predict the next token."""

import gzip

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.data.new_examples import read_new_examples
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError

SENTENCES = [" ".join(f"w{(row + step) % 60}" for step in range(2 + row % 9)) for row in range(60)]


def words(dataset, x, y):
    """Turn examples back into texts."""
    names = np.array(["", *dataset.classes])
    return [" ".join([*filter(None, names[row]), names[target + 1]]) for row, target in zip(x, y, strict=True)]


def test_tables_and_archives_give_the_same_examples(tmp_path):
    table = pd.DataFrame({"text": SENTENCES, "label": "a"})
    table.to_csv(tmp_path / "labelled.csv", index=False)
    table[["text"]].to_csv(tmp_path / "alone.csv", index=False)  # a column without a separator
    table.to_json(tmp_path / "lines.jsonl", orient="records", lines=True)
    for source in (table, *(str(tmp_path / name) for name in ("labelled.csv", "alone.csv", "lines.jsonl"))):
        dataset = ddjax.load_dataset(source, task="next_token")
        texts = words(dataset, dataset.x_train, dataset.y_train) + words(dataset, dataset.x_test, dataset.y_test)
        assert sorted(texts) == sorted(SENTENCES)
        assert len(dataset.x_test) == 12
    np.savez(tmp_path / "texts.npz", x_train=SENTENCES, x_test=SENTENCES[:9], owner=np.arange(60) % 3)
    dataset = ddjax.load_dataset(str(tmp_path / "texts.npz"), task="next_token")
    assert words(dataset, dataset.x_test, dataset.y_test) == SENTENCES[:9]
    assert dataset.owner.tolist() == [0, 1, 2] * 20


def test_a_folder_of_texts_has_an_owner_for_each_file(tmp_path):
    long = " ".join(f"w{number % 70}" for number in range(100))
    (tmp_path / "ann.txt").write_text(f"{long}\n", "utf-8")
    with gzip.open(tmp_path / "bob.txt.gz", "wt") as file:
        file.write("\n\n".join(SENTENCES))
    (tmp_path / "test.txt").write_text("W1 w2!", "utf-8")
    dataset = ddjax.load_dataset(str(tmp_path), task="next_token")
    assert dataset.owners == ("ann", "bob")
    parts = words(dataset, dataset.x_train[:3], dataset.y_train[:3])
    assert " ".join(parts) == long
    assert [len(part.split()) for part in parts] == [48, 48, 4]
    assert (dataset.x_test > 0).sum() == 2  # w1 and w2, after which ! follows
    assert any("more than 48 words are cut" in note for note in dataset.notes)


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (pd.DataFrame({"a": SENTENCES, "b": SENTENCES}), {}, "--input_key must name the column of texts: a, b"),
        (pd.DataFrame({"a": SENTENCES}), {"target_column": "a"}, "leave out --target_column=a"),
        (pd.DataFrame({"a": ["one"] * 9}), {"input_key": "a"}, "has two tokens"),
        ((np.eye(9), np.arange(9)), {}, "--task=next_token needs texts"),
    ],
)
def test_what_has_no_next_token(data, options, message):
    with pytest.raises(InputError, match=message):
        ddjax.load_dataset(data, task="next_token", **options)


def test_texts_are_cut_at_random_for_evaluation():
    """Each token that follows another is as likely a target, whether its text is short or long."""
    train, test = ["a b c d e f g x y"] * 40, ["a b c d e f g"] * 900 + ["x y"] * 100
    dataset = ddjax.load_dataset((np.array(train), np.zeros(40), np.array(test), np.zeros(1000)), task="next_token")
    problem = ddjax.make_problem(dataset, np.ones((4, 4)) / 4, reference_size=8, private_test=0.25)
    texts = words(dataset, np.asarray(problem.x_test), np.asarray(problem.y_test))
    assert len(texts) == 1000
    assert all(text in "a b c d e f g" or text == "x y" for text in texts)
    ends = pd.Series([text[-1] for text in texts]).value_counts()
    # Of 5,500 tokens, 900 are of each kind from b to g, and 100 are y; four standard errors.
    assert abs(ends[list("bcdefg")] - 900 / 5.5).max() < 4 * np.sqrt(900 / 5.5)
    assert abs(ends["y"] - 100 / 5.5) < 4 * np.sqrt(100 / 5.5)
    whole = words(dataset, np.asarray(problem.x), np.asarray(problem.y))
    assert {len(text.split()) for text in whole} == {9}  # private texts stay whole
    _, _, holders = problem.private_test
    assert np.bincount(holders).tolist() == [2] * 4


def test_only_the_end_of_a_long_text_counts_for_its_next_token():
    dataset = ddjax.load_dataset(pd.DataFrame({"a": SENTENCES}), task="next_token")
    metadata = ddjax.data.prepare_problem(dataset, np.ones((2, 2)) / 2).facts
    texts = [f"{'far ' * 90}{'w1 ' * 9}w2"]
    x = read_new_examples(pd.DataFrame({"a": texts}), metadata, ReadOptions()).x
    names = np.array(["", *dataset.classes])[x[0]]
    assert names[-3:].tolist() == ["w1", "w1", "w2"]


@pytest.mark.parametrize("choice", [{"partition": "dirichlet"}, {"reference_alpha": 1.0}])
def test_next_tokens_are_no_classes_of_texts(choice):
    dataset = ddjax.load_dataset(pd.DataFrame({"a": SENTENCES}), task="next_token")
    with pytest.raises(InputError, match="next tokens are predicted"):
        ddjax.make_problem(dataset, np.ones((2, 2)) / 2, **choice)


def test_texts_without_a_task_are_no_table(tmp_path):
    (tmp_path / "a.txt").write_text("the cat saw the dog and the dog saw the cat\nand so on\n", "utf-8")
    with pytest.raises(InputError, match="texts without labels, add --task=next_token"):
        ddjax.load_dataset(f"{tmp_path}/a.txt")
