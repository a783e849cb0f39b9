"""A reference set from another source is converted if its reading is certain, and otherwise named with its fault."""

from pathlib import Path

import flax.linen as nn
import jax
import numpy as np
import optax
import pandas as pd
import pytest

import ddjax
from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses

TINY = {"models": "linear", "devices": 4, "consensus": "neighbors", "host_devices": 1}
DIGITS = ddjax.load_dataset("digits")
PIXELS = np.float32(DIGITS.x_train) / 16
PRIVATE = PIXELS[300:], DIGITS.y_train[300:]
PUBLIC = PIXELS[:300]
BYTES = np.uint8(np.round(255 * PUBLIC))


@pytest.fixture(autouse=True)
def in_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def prepare(dataset, public, **settings):
    return build(**TINY | settings, dataset=dataset, reference_dataset=public)


def describe_doubts(experiment):
    return " ".join([*describe_weaknesses(experiment), *experiment.facts["notes"]])


def make_table(rows, seed):
    rng = np.random.default_rng(seed)
    numbers = {"age": rng.normal(50, 9, rows), "height": rng.normal(170, 8, rows), "dose": rng.normal(3, 1, rows)}
    table = pd.DataFrame(numbers)
    return table, pd.Series(np.where(table["age"] > 50, "ill", "well"), name="outcome")


def make_texts(rows, seed):
    words = np.random.default_rng(seed).choice(["red", "green", "blue", "cold", "warm", "dry"], (rows, 5))
    return [f"{' '.join(row)} number{n}" for n, row in enumerate(words)]


@pytest.mark.parametrize("public", [5 * PUBLIC, (PUBLIC - PUBLIC.mean()) / PUBLIC.std(), PUBLIC / 5])
def test_pixels_on_a_slightly_different_scale_get_a_warning(public):
    assert "the reference set from" in describe_doubts(prepare(PRIVATE, public))


@pytest.mark.parametrize("public", [PUBLIC, 1 - PUBLIC, np.float32(np.random.default_rng(0).random(PUBLIC.shape))])
def test_images_that_merely_differ_get_no_warning(public):
    assert "the reference set from" not in describe_doubts(prepare(PRIVATE, public))


class Flat(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(10)(x.reshape(len(x), -1))


@pytest.mark.parametrize("own", [{}, {"models": Flat(), "loss": optax.softmax_cross_entropy_with_integer_labels}])
def test_public_bytes_equal_the_floats_of_the_same_images(own):
    given, expected = (prepare(PRIVATE, x, **own).problem.reference for x in (BYTES, np.float32(BYTES) / 255))
    np.testing.assert_allclose(given, expected, atol=1e-5)


def test_a_reference_set_does_not_change_the_private_data():
    private = np.uint8(np.round(255 * PRIVATE[0])), PRIVATE[1]
    first, second = (prepare(private, x).problem for x in (BYTES, BYTES // 10))
    np.testing.assert_array_equal(first.x[:], second.x[:])
    np.testing.assert_array_equal(first.x_test, second.x_test)


@pytest.mark.parametrize("role", ["reference_dataset", "extra_test"])
def test_every_further_table_has_the_same_checks(role):
    table, labels = make_table(200, 1)
    settings = TINY | {"dataset": pd.concat(make_table(500, 0), axis=1), "target_column": "outcome"}
    with pytest.raises(ddjax.InputError, match="column 'age': -999 is in 40 rows"):
        build(**settings, **{role: table.assign(age=table["age"].mask(table.index % 5 == 0, -999)).join(labels)})
    experiment = build(**settings, **{role: table.assign(age=12 * table["age"]).join(labels)})
    assert "check their units" in describe_doubts(experiment)
    assert "'age'" in describe_doubts(experiment)


@pytest.mark.parametrize("role", ["reference_dataset", "extra_test"])
def test_a_pair_is_matched_by_the_names_of_its_columns(role):
    table, labels = make_table(100, 1)
    pairs = (table, labels), (table[table.columns[::-1]], labels)
    first, second = (build(**TINY, dataset=make_table(500, 0), **{role: pair}).problem for pair in pairs)
    np.testing.assert_array_equal(first.reference, second.reference)
    jax.tree.map(np.testing.assert_array_equal, first.extra_test, second.extra_test)
    with pytest.raises(ddjax.InputError, match="'dose'"):
        build(**TINY, dataset=make_table(500, 0), **{role: (table.rename(columns={"dose": "income"}), labels)})


@pytest.mark.parametrize(("cities", "is_matched"), [(["Bern", "Graz"], True), (["graz", "Graz"], False)])
def test_the_case_of_a_category_is_ignored_unless_that_is_ambiguous(cities, is_matched):
    table = pd.concat(make_table(500, 0), axis=1).assign(city=np.resize(cities, 500))
    public = make_table(90, 1)[0].assign(city=np.resize(cities, 90))
    variants = public, public.replace("Graz", "GRAZ")
    first, second = (
        prepare(table, each, target_column="outcome", keep_columns="city").problem.reference for each in variants
    )
    assert np.array_equal(first, second) == is_matched


def test_another_vocabulary_is_refused():
    ids = np.random.default_rng(0).integers(1, 50, (300, 8))
    np.savez("private.npz", x=ids, y=ids[:, 0] % 2, vocabulary_size=50)
    np.savez("same.npz", x=ids[:100, ::-1], vocabulary_size=50)
    np.savez("other.npz", x=ids[:100, ::-1], vocabulary_size=60)
    reference = prepare("private.npz", "same.npz", models="embedding_bag", reference_size=100).problem.reference
    assert sorted(map(tuple, np.asarray(reference))) == sorted(map(tuple, ids[:100, ::-1]))
    for public, words in ("other.npz", "vocabulary"), (make_texts(100, 1), "tokenizer"):
        with pytest.raises(ddjax.InputError, match=words):
            prepare("private.npz", public, models="embedding_bag")


@pytest.mark.parametrize(("newline", "encoding"), [("\n", "utf-8"), ("\r\n", "utf-8-sig"), ("\r\n", "utf-16")])
def test_a_file_with_one_text_per_line_equals_the_list(newline, encoding):
    texts = make_texts(100, 1)
    Path("public.txt").write_bytes(newline.join([*texts, ""]).encode(encoding))
    private = make_texts(300, 0), np.arange(300) % 2
    first, second = (prepare(private, public).problem.reference for public in ("public.txt", texts))
    np.testing.assert_array_equal(first, second)


def test_a_libsvm_file_need_not_mention_the_last_column():
    rows = [f"{'+1' if n % 2 else '-1'} {n % 3 + 1}:1 {n % 4 + 4}:{n / 100}" for n in range(300)]
    Path("private").write_text("\n".join(rows), "utf-8")
    Path("public").write_text("\n".join(["+1 1:1 5:7"] * 50), "utf-8")
    reference = np.asarray(prepare("private", "public", standardize="none").problem.reference)
    np.testing.assert_array_equal(reference, [[1, 0, 0, 0, 7, 0, 0]] * 50)


class Normalized(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        return nn.Dense(10)(nn.BatchNorm(use_running_average=not train)(x.reshape(len(x), -1)))


@pytest.mark.parametrize(
    ("algorithm", "public", "warns"),
    [
        ("student_distillation", PUBLIC, True),
        ("feddf", PUBLIC, True),
        ("feddf", "", False),
        ("distillation", PUBLIC, False),
    ],
)
def test_running_statistics_from_another_source_get_a_warning(algorithm, public, warns):
    experiment = build(algorithm=algorithm, dataset=PRIVATE, reference_dataset=public, models=Normalized(), devices=4)
    assert ("running statistics" in describe_doubts(experiment)) == warns
