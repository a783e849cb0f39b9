"""Tables with the usual defects give the result of the clean table, or a message that names the cause."""

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.data import load_dataset, prepare_problem
from ddjax.data.new_examples import read_new_examples
from ddjax.data.preprocessing.scaling import by_column
from ddjax.data.registry import ReadOptions

RNG = np.random.default_rng(0)
ROWS = 3000  # more than the part of a file that shows its layout
TABLE = pd.DataFrame(RNG.normal(50, 9, (ROWS, 8)).round(4)).add_prefix("x")
TABLE = TABLE.assign(open=RNG.choice(["false", "true"], ROWS), y=RNG.choice(["no", "yes"], ROWS))
SOME = np.arange(ROWS) % 700 == 699
GAPS = TABLE.assign(x0=TABLE["x0"].mask(SOME))
LINES = TABLE.to_csv(index=False).splitlines()
NETWORK = np.ones((2, 2)) / 2


def read(tmp_path, table, **options):
    text = table.to_csv(index=False) if isinstance(table, pd.DataFrame) else "\n".join(table) + "\n"
    (tmp_path / "a.csv").write_text(text, "utf-8")
    return load_dataset(tmp_path / "a.csv", target_column="y", **options)


def replace(name, values):
    return TABLE.assign(**{name: TABLE[name].astype(object).mask(SOME, values)})


DEFECTS = {
    "capitals in the target": (replace("y", TABLE["y"].str.title()), TABLE),
    "digits in a switch": (replace("open", (TABLE["open"] == "true").astype(int)), TABLE),
    **{mark: (replace("x0", mark), GAPS) for mark in ("-999", "-9999", "999", "Infinity", "-inf", "NA", "?", " ")},
    "a repeated header": ([*LINES[:2000], *LINES[:1], *LINES[2000:]], TABLE),
    "blank lines": ([*LINES[:2000], "", "  ", ",,", *LINES[2000:], "", ""], TABLE),
    "a separator after some rows": ([*LINES[:2000], *(f"{line}," for line in LINES[2000:])], TABLE),
    "spaces before quotes": ([", ".join(f'"{cell}"' for cell in line.split(",")) for line in LINES], TABLE),
    "aligned columns": (["".join(f"{cell:>12}" for cell in line.split(",")) for line in LINES], TABLE),
}


@pytest.mark.parametrize("defect", DEFECTS)
def test_a_defect_changes_no_array(tmp_path, defect):
    faulty, clean = (read(tmp_path, table) for table in DEFECTS[defect])
    np.testing.assert_equal(faulty[:5], clean[:5])
    assert faulty.classes == ("no", "yes")


def test_the_arrays_are_those_of_pandas(tmp_path):
    dataset = read(tmp_path, GAPS, needs_test_set=False)
    expected = pd.get_dummies(GAPS.drop(columns="y").fillna({"x0": GAPS["x0"].median()}))
    np.testing.assert_array_equal(dataset.x_train, expected.to_numpy(float))


def test_a_kept_column_is_taken_as_it_is_written(tmp_path):
    assert read(tmp_path, replace("x0", -999), keep_columns="x0").x_train.min() == -999
    assert read(tmp_path, replace("y", "Yes"), keep_columns="y").classes == ("Yes", "no", "yes")


def test_the_letters_of_an_alphabet_differ_in_case():
    assert len(load_dataset((RNG.normal(size=(240, 2)), [*"abcdefABCDEF"] * 20)).classes) == 12


def test_new_rows_get_the_sentinels_and_the_spellings_of_training(tmp_path):
    table = TABLE.assign(x0=TABLE["x0"].mask(np.arange(ROWS) % 20 == 0, -500))
    metadata = prepare_problem(read(tmp_path, table), NETWORK).facts
    rows = TABLE[:1].assign(x0=-500, open="1"), TABLE[:1].assign(x0=np.nan, open="true")
    np.testing.assert_array_equal(*(read_new_examples(row, metadata, ReadOptions()).x for row in rows))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("1,2,3", "line 2503 has 3 values, but the header names 10 columns"),
        ('1,2,3,4,5,6,7,8,true,"no', "a cell on line 2503 does not end with its quotation mark"),
        ("1,2,3,4,5,6,7,eight,true,no", "'eight' on line 2503"),
    ],
)
def test_a_message_names_the_line_after_a_cell_of_several_lines(tmp_path, line, message):
    with pytest.raises(ddjax.InputError, match=message):
        read(tmp_path, [*LINES[:2500], '1,2,3,4,5,6,7,8,"true\n",no', line, *LINES[2500:]])


@pytest.mark.parametrize(
    ("labels", "is_refused"),
    [([0, 1, 2, -1], True), ([0, 1] * 10 + [-1], True), ([0, 1, 255], True), ([-1, 1], False), ([-1, 0, 1], False)],
)
def test_a_label_that_may_mean_unknown_needs_a_decision(labels, is_refused):
    data = TABLE.to_numpy()[:, :8].astype(float), np.resize(labels, ROWS)
    if is_refused:
        with pytest.raises(ddjax.InputError, match="if it is a class, set --task=classification"):
            load_dataset(data)
    assert load_dataset(data, task="classification" * is_refused).outputs == len({*labels})


def test_typical_counts_stay_visible_beside_extreme_ones():
    counts = np.r_[np.zeros(950), np.full(47, 2), 100, 500, 7000][:, None]
    np.testing.assert_allclose(by_column(counts).apply(counts), np.log1p(counts / 2), rtol=1e-6)
    np.testing.assert_allclose(by_column(counts.clip(max=8)).apply(counts.clip(max=8)), counts.clip(max=8) / 8)


def test_one_long_table_per_owner_and_class_needs_a_unit(tmp_path):
    for number, name in enumerate(f"{owner}.{kind}" for owner in "123" for kind in ("flood", "quiet")):
        TABLE.iloc[number::6, :8].to_csv(tmp_path / f"{name}.csv", index=False)
    pattern = f"{tmp_path}/{{owner}}.{{label}}.csv"
    with pytest.raises(ddjax.InputError, match="--example_unit=row for one example per row"):
        load_dataset(pattern)
    assert load_dataset(pattern, example_unit="row").x_test.shape == (600, 8)
    assert load_dataset(pattern, example_unit="file").x_test.shape == (1, 500, 8)


def test_labels_in_a_file_of_their_own_get_fitting_advice(tmp_path):
    for split in ("train", "test"):
        (tmp_path / split).mkdir()
        np.savetxt(tmp_path / split / f"X_{split}.txt", TABLE.iloc[:50, :8])
        np.savetxt(tmp_path / split / f"y_{split}.txt", np.arange(50) % 2, "%d")
    with pytest.raises(ddjax.InputError, match=r"y_train\.txt; load its files with NumPy"):
        load_dataset(tmp_path)


def test_new_texts_may_stand_on_the_lines_of_a_file(tmp_path):
    texts = [f"well, review {number} is here" for number in range(200)]
    dataset = load_dataset(pd.DataFrame({"text": texts, "y": ["a", "b"] * 100}), target_column="y")
    metadata = prepare_problem(dataset, NETWORK).facts
    (tmp_path / "new.txt").write_text("\n".join(texts[:3]), "utf-8")
    inputs = (read_new_examples(data, metadata, ReadOptions()).x for data in (tmp_path / "new.txt", texts[:3]))
    np.testing.assert_array_equal(*inputs)


def test_infinity_is_missing_beside_decimal_commas(tmp_path):
    rows = [f"{n % 7},5;{'ab'[n % 2]}" for n in range(40)]
    for name, gap in ("clean", ""), ("infinite", "Infinity"):
        (tmp_path / f"{name}.csv").write_text("\n".join(["rate;y", *rows, f"{gap};a"]), "utf-8")
    clean, infinite = (load_dataset(tmp_path / f"{name}.csv", target_column="y") for name in ("clean", "infinite"))
    np.testing.assert_array_equal(infinite.x_train, clean.x_train)


def test_a_code_for_an_unknown_class_among_names_is_refused():
    x = np.random.default_rng(0).normal(size=(40, 2))
    with pytest.raises(ddjax.InputError, match="has the label -999 in"):
        load_dataset((x, np.array(["yes", "no", "yes", "-999"] * 10)))
