"""Test sets that are tests: no copy, identifier or code gives their targets away."""

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.data import load_dataset
from ddjax.data.dataset import draw_test_split

RNG = np.random.default_rng(0)
X = RNG.normal(size=(300, 4)).round(3)
Y = RNG.integers(2, size=300)
TABLE = pd.DataFrame(X).add_prefix("x").assign(y=Y)
NETWORK = np.ones((2, 2)) / 2


def rows_of(x):
    return {row.tobytes() for row in np.asarray(x)}


@pytest.mark.parametrize("form", ["table", "arrays", "texts"])
def test_copies_stay_on_one_side_of_the_test_set(form):
    rows = RNG.integers(300, size=900)
    texts = [f"text number {row} of many" for row in rows]
    data = {
        "table": (TABLE.iloc[rows].drop(columns="y"), Y[rows]),
        "arrays": (X[rows], Y[rows]),
        "texts": (texts, Y[rows]),
    }
    dataset = load_dataset(data[form])
    assert len(rows_of(dataset.x_train) & rows_of(dataset.x_test)) <= 3 * (form == "texts")  # words may share a hash
    assert (len(dataset.x_train), len(dataset.x_test)) == (720, 180)


def test_copies_stay_on_one_side_of_the_validation_set_and_the_local_test_sets():
    data = np.tile(X, (4, 1)), np.tile(Y, 4)
    problem = ddjax.make_problem(
        data, NETWORK, partition="iid", validation_examples=100, evaluate_on="validation", private_test=0.25
    )
    assert rows_of(problem.x_test).isdisjoint(rows_of(problem.x) | rows_of(problem.reference))
    assert rows_of(problem.private_test[0]).isdisjoint(rows_of(problem.x))
    assert len(problem.private_test[0]) / len(problem.x) == pytest.approx(1 / 3, abs=0.1)


@pytest.mark.parametrize("noise", [0, 0.2])
def test_a_survey_with_few_possible_answers_keeps_a_random_split(noise):
    answers = RNG.integers(2, size=(2000, 8))
    votes = (answers.sum(1) + (RNG.random(2000) < noise)) % 2
    np.testing.assert_array_equal(load_dataset((answers, votes)).x_test, answers[draw_test_split(2000, 0, "")[1]])


@pytest.mark.parametrize(
    ("name", "values", "is_input"),
    [
        ("No", np.arange(1, 301), False),
        ("record", RNG.permutation(300) + 5000, False),
        ("PatientId", RNG.integers(10**9, size=300), False),
        ("flow_id", [f"10.0.0.{n}-80" for n in range(300)], False),
        ("ward_id", RNG.integers(8, size=300), True),
        ("humid", RNG.integers(10**9, size=300), True),
        ("age", RNG.integers(18, 90, size=300), True),
    ],
)
def test_identifiers_are_no_inputs(name, values, is_input):
    dataset = load_dataset(TABLE.assign(**{name: values}), target_column="y")
    assert dataset.x_train.shape[1] == 4 + is_input


KINDS = RNG.integers(5, size=300)


@pytest.mark.parametrize(
    "codes", [np.array(["scan", "dos", "fine", "worm", "xss"])[KINDS], KINDS, 7 * (KINDS == 2), (KINDS + 3) % 5]
)
def test_codes_that_give_the_target_away_are_refused_unless_they_are_kept(codes):
    table = TABLE.assign(kind=codes, y=KINDS != 2)
    with pytest.raises(ddjax.InputError, match=r"'kind' determines the target 'y'; use --ignore_columns=kind, or"):
        load_dataset(table, target_column="y")
    assert load_dataset(table, target_column="y", keep_columns="kind").x_train.shape[1] > 4


@pytest.mark.parametrize("is_alarm", [KINDS > 1, (KINDS < 1) | (KINDS > 2), X[:, 0] > 0])
def test_a_measurement_that_separates_the_classes_is_an_input(is_alarm):
    assert load_dataset(TABLE.assign(count=KINDS, y=is_alarm), target_column="y").x_train.shape[1] == 5


def test_a_file_that_repeats_a_part_of_another_is_not_read(tmp_path):
    files = {"Train+": TABLE[:200], "Train+_20Percent": TABLE[:40], "Test+": TABLE[200:], "Test-21": TABLE[230::2]}
    for name, table in files.items():
        table.to_csv(tmp_path / f"KDD{name}.csv", index=False)
    dataset = load_dataset(tmp_path, target_column="y")
    np.testing.assert_array_equal(np.concatenate([dataset.x_train, dataset.x_test]), X)
    assert not dataset.owners


def test_a_few_wrong_labels_leave_copies_together():
    y = np.tile(Y, 4) ^ (np.arange(1200) % 23 == 0)
    dataset = load_dataset((np.tile(X, (4, 1)), y))
    assert rows_of(dataset.x_train).isdisjoint(rows_of(dataset.x_test))


@pytest.mark.parametrize("choice", [{}, {"reference_alpha": 5.0}])
def test_no_device_holds_a_copy_of_a_reference_example(choice):
    problem = ddjax.make_problem((np.tile(X, (4, 1)), np.tile(Y, 4)), NETWORK, reference_size=201, **choice)
    assert rows_of(problem.reference).isdisjoint(rows_of(problem.x))
    assert len(problem.x) >= 960 - 201 - 6


def test_new_devices_hold_no_copy_of_a_training_example():
    def divide(rows, **choices):
        return ddjax.make_problem((X[rows], Y[rows]), NETWORK, partition="iid", **choices)

    problem = divide(np.r_[:300, :60], new_devices=1)
    assert rows_of(problem.new_devices[0]).isdisjoint(rows_of(problem.x))
    for choices in {"new_devices": 0.5}, {"audit": True, "private_test": 0.5}, {"privacy": "example"}:
        with pytest.raises(ddjax.InputError, match="remove the copies"):
            divide(np.tile(np.arange(300), 4), **choices)
