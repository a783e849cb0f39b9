"""A guess changes a value only if the other reading is absurd, and never depends on new or protected rows."""

import json

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.data import load_dataset, prepare_problem
from ddjax.data.new_examples import read_new_examples
from ddjax.data.registry import ReadOptions
from ddjax.experiments import build
from ddjax.storage.publishing import remove_private_facts

ROWS = 400
RNG = np.random.default_rng(0)
NOISE = RNG.normal(size=ROWS).round(4)
COIN = RNG.integers(2, size=ROWS)
NETWORK = np.ones((2, 2)) / 2


@pytest.fixture
def read(tmp_path):
    def read_columns(value=NOISE[::-1], y=COIN, **options):
        columns = {"value": np.resize(value, ROWS), "noise": NOISE, "y": np.resize(y, ROWS)}
        pd.DataFrame(columns).to_csv(tmp_path / "a.csv", index=False)
        return load_dataset(tmp_path / "a.csv", target_column="y", needs_test_set=False, **options)

    return read_columns


@pytest.mark.parametrize(
    "texts",
    [["hid", "hId", "hed", "hEd"], ["AA", "Aa", "aa"], ["2", "3", "4", "5more"], ["1", "2", "U"]],
)
def test_different_texts_stay_different_categories_and_classes(read, texts):
    assert {*read(value=texts).columns[0].categories} == {*texts}
    assert {*read(y=texts).classes} == {*texts}
    assert {*load_dataset((NOISE[:, None], np.resize(texts, ROWS))).classes} == {*texts}


def test_spellings_of_equal_frequency_are_one_value_unless_they_are_declared(read):
    texts = ["Yes", "yes", "NO", "no"]
    assert len(read(y=texts).classes) == len(read(value=texts).columns[0].categories) == 2
    table = pd.DataFrame({"value": pd.Categorical(texts * 100), "noise": NOISE, "y": COIN})
    assert len(load_dataset(table, target_column="y").columns[0].categories) == 4


def test_labels_and_owners_differ_in_leading_zeros(read):
    codes = ["001", "01", "1", "2"]
    assert read(y=codes).classes == (*codes,)
    assert {*read(value=codes, owner_key="value").owners} == {*codes}


@pytest.mark.parametrize("values", [np.arange(1, 101), [9, 19, 99], [-80, 4, 25]])
def test_numbers_reach_the_model_as_they_are_written(read, values):
    np.testing.assert_array_equal(read(value=values).x_train[:, 0], np.resize(values, ROWS))


@pytest.mark.parametrize(
    ("targets", "classes"),
    [
        ([1, 2, 3, 5, 6, 7], 6),
        ([2, 3, 4, 6, 7], 5),
        ([-1, 0, 1], 3),
        ([0, 10, 20, 30], 0),
        ([3, 4, 5, 6], 0),
        (np.repeat([0, 1, 2, 3, 4, 6], [200, 120, 55, 20, 4, 1]), 0),  # a count with a thin tail
    ],
)
def test_whole_numbers_are_classes_only_if_they_are_no_quantity(read, targets, classes):
    assert len(read(y=targets).classes) == classes


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"y": [0, 1, 2] * 8 + [-1]}, "has the label -1 in 16 examples"),
        ({"y": ["flood", "scan", ""]}, "name their class"),
        ({"y": [*range(20, 40), 999]}, "--keep_columns=y if it is a real quantity"),
        ({"value": ["03/25/55", "11/30/92"]}, "may be in 1955 or 2055"),
    ],
)
def test_an_open_question_is_asked(read, columns, message):
    with pytest.raises(ddjax.InputError, match=message):
        read(**columns)


@pytest.mark.parametrize(
    "values", [[f"name{n}" for n in range(150)], [*range(150), "n/k"], ["01/02/2020", "03/04/2020"]]
)
def test_a_refused_column_can_be_kept_as_categories(read, values):
    with pytest.raises(ddjax.InputError, match="--keep_columns=value makes each text a category"):
        read(value=values)
    assert {*read(value=values, keep_columns="value").columns[0].categories} == {*map(str, values)}


def test_an_empty_column_is_no_input(read):
    np.testing.assert_array_equal(read(value=["?"]).x_train, NOISE[:, None])


def test_columns_with_one_name_are_all_inputs_but_no_target():
    table = pd.DataFrame(np.c_[NOISE, NOISE**2, COIN], columns=["a", "a", "y"])
    dataset = load_dataset(table, target_column="y", needs_test_set=False)
    np.testing.assert_array_equal(dataset.x_train, np.c_[NOISE, NOISE**2])
    with pytest.raises(ddjax.InputError, match="two columns are named 'a'"):
        load_dataset(table, target_column="a")


@pytest.mark.second_tier("extensions")
def test_rows_of_a_csv_file_are_neither_lost_nor_needlessly_refused(tmp_path):
    lines = ["y,text", *(f'{n % 2},"this is text {n}"' for n in range(3000))]
    path = tmp_path / "a.csv"
    for last in "1," + "word " * 600_000, '1,"two\nlines",':
        path.write_text("\n".join([*lines, last, ""]), "utf-8")
        assert len(load_dataset(path, target_column="y", needs_test_set=False).y_train) == 3001
    path.write_text("\n".join(lines)[:-3], "utf-8")
    with pytest.raises(ddjax.InputError, match="line 3001 does not end with its quotation mark"):
        load_dataset(path, target_column="y")


@pytest.mark.parametrize("shape", [(64,), (8, 8)])
@pytest.mark.parametrize("factor", [255, 1 / 255])
def test_a_set_on_another_scale_is_refused(shape, factor):
    x = RNG.random((ROWS, *shape))
    with pytest.raises(ddjax.InputError, match=r"the test set are about (2..|0.00[34].*) times"):
        ddjax.make_problem((x[:300], COIN[:300], factor * x[300:], COIN[300:]), NETWORK)
    with pytest.raises(ddjax.InputError, match=r"the --reference_dataset are about (2..|0.00[34].*) times"):
        ddjax.make_problem((x, COIN), NETWORK, reference_dataset=load_dataset((factor * x, COIN)))


def test_one_column_in_other_units_is_named():
    table = pd.DataFrame({"noise": NOISE, "height": 1.7 + 0.1 * NOISE[::-1], "y": COIN})
    data = {"train": table[:300], "test": table[300:].assign(height=100 * table["height"])}
    with pytest.raises(ddjax.InputError, match=r"the column 'height' of the test set are about (99.*|10.) times"):
        ddjax.make_problem(load_dataset(data, target_column="y"), NETWORK)


@pytest.mark.parametrize("seed", range(20))
def test_the_inputs_of_a_new_row_depend_only_on_that_row(seed):
    rng = np.random.default_rng(seed)
    table = pd.DataFrame({"celsius": rng.integers(-30, 36, ROWS), "open": rng.choice(["false", "true"], ROWS)})
    table = table.assign(grade=rng.choice([*"abc"], ROWS), y=COIN)
    metadata = prepare_problem(load_dataset(table, target_column="y"), NETWORK).facts
    cells = {"celsius": [-20, -20, 18, 19, 20, 99, 99], "open": ["1", "0", "TRUE", "ajar"], "grade": [*"ABCdefgh"]}
    rows = pd.DataFrame({name: rng.choice(values, 8) for name, values in cells.items()})
    alone = [read_new_examples(rows[n : n + 1], metadata, ReadOptions()).x for n in range(8)]
    np.testing.assert_array_equal(np.concatenate(alone), read_new_examples(rows, metadata, ReadOptions()).x)


def make_patients(seed, rows):
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "age": rng.integers(20, 80, rows),
            "marker": rng.normal(size=rows).round(4),
            "dose": [f"{number} mg" for number in rng.integers(1, 9, rows)],
            "smokes": rng.integers(2, size=rows),
            "ward": rng.choice(["east", "west"], rows),
            "y": rng.integers(2, size=rows),
        }
    ).astype(str)


CELLS = ["-999", "41.5", "41,5", "123456 mg", "5 g", "true", "EAST", "north", "", "1e9"]


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("has_reference_file", [False, True])
def test_no_protected_cell_changes_the_published_record_of_the_data(tmp_path, has_reference_file):
    settings = {"algorithm": "fedavg", "reference_dataset": "none"}
    if has_reference_file:
        make_patients(2, 100).drop(columns="y").to_csv(tmp_path / "public.csv", index=False)
        settings = {"algorithm": "distillation", "reference_dataset": str(tmp_path / "public.csv")}
    settings |= {"epsilon": 1, "seed": 0, "devices": 2, "models": "linear", "partition": "iid", "rounds": 1}

    def publish(table, name):
        (tmp_path / name).mkdir()
        table.to_csv(tmp_path / name / "train.csv", index=False)
        make_patients(1, 100).to_csv(tmp_path / name / "test.csv", index=False)
        experiment = build(dataset=str(tmp_path / name), target_column="y", **settings)
        return json.dumps(remove_private_facts({"data": experiment.facts}, experiment))

    table = make_patients(0, 200)
    expected = publish(table, "unchanged")
    accepted = 0
    for name in table:
        for number, cell in enumerate(CELLS):
            try:
                record = publish(table.assign(**{name: table[name].mask(table.index == 7, cell)}), f"{name}{number}")
            except ddjax.InputError:
                continue
            accepted += 1
            assert record == expected, (name, cell)
    assert accepted >= 15


def test_a_reference_dataset_cannot_publish_protected_examples():
    x = RNG.normal(size=(ROWS, 3))
    with pytest.raises(ddjax.InputError, match="examples of the --reference_dataset are private ones"):
        ddjax.make_problem((x, COIN), NETWORK, reference_dataset=load_dataset((x, COIN), seed=1), privacy="example")
