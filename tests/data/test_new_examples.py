"""New examples become the inputs that the same examples are in training, without the training data."""

import json

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import ddjax
from ddjax.data import ReadOptions
from ddjax.data.new_examples import read_new_examples
from ddjax.errors import InputError

RNG = np.random.default_rng(0)
ROWS = 60
WARD = ["north", "south", "=1+1", "Ünit"]
PATIENTS = pd.DataFrame(
    {
        "age": RNG.integers(20, 90, ROWS),
        "Weight": [f"{value:.1f} kg" for value in RNG.uniform(50, 99, ROWS)],
        "dose": RNG.uniform(0, 3, ROWS).round(3),
        "admitted": pd.date_range("2024-01-28", periods=ROWS).strftime("%d/%m/%Y"),
        "ward": RNG.choice(WARD, ROWS),
        "ill": RNG.choice(["yes", "no"], ROWS),
    }
)
PATIENTS.loc[::7, ["dose", "ward"]] = np.nan


def learned(spec, tests=None, **options):
    """The metadata of a problem as a run stores them, and its test inputs as models take them.

    `tests` are the test examples again, as an extra test set, which has the same inputs and targets.
    """
    dataset, choices = ddjax.load_dataset(spec, **options), {"extra_test": tests, "reading": ReadOptions(**options)}
    problem, metadata = ddjax.data.prepare_problem(dataset, np.eye(2), partition="iid", reference_size=8, **choices)
    x_test, y_test = np.asarray(problem.x_test), np.asarray(problem.y_test)
    if tests is not None:
        x, y = map(np.asarray, problem.extra_test)
        assert same_rows(x, x_test)
        assert y.dtype == y_test.dtype
        pairs = [zip(x, y, strict=True), zip(x_test, y_test, strict=True)]
        targets = [{row.tobytes(): target.tolist() for row, target in pair} for pair in pairs]
        assert targets[0] == targets[1]
    return json.loads(json.dumps(metadata)), x_test


def same_rows(one, other):
    """Whether two arrays have the same rows, to the bit; a problem has its test examples in random order."""
    assert one.dtype == other.dtype
    return sorted(row.tobytes() for row in one) == sorted(row.tobytes() for row in other)


@pytest.fixture
def table(tmp_path):
    """A folder with patients for training and for testing, and the metadata that a run stores about them."""
    PATIENTS[:40].to_csv(tmp_path / "train.csv", index=False, sep=";", decimal=",")
    PATIENTS[40:].to_csv(tmp_path / "test.csv", index=False, sep=";", decimal=",")
    return tmp_path, *learned(tmp_path, tmp_path / "test.csv", target_column="ill")


def test_rows_of_a_table(table):
    folder, metadata, x_test = table
    options, new = ReadOptions(target_column="ill"), folder / "new.csv"
    examples = read_new_examples(folder / "test.csv", metadata, options)
    assert same_rows(examples.x, x_test)
    assert examples.notes == ()
    shuffled = PATIENTS[40:].drop(columns="ill").assign(room="a")[["ward", "room", "dose", "Weight", "age", "admitted"]]
    shuffled.rename(columns={"Weight": "weight"}).to_csv(new, index=False)  # with points as decimal signs
    again = read_new_examples(new, metadata, options)
    np.testing.assert_array_equal(again.x, examples.x)
    assert again.notes == ("the column 'room' did not occur in training, and is not used",)
    np.testing.assert_array_equal(read_new_examples(shuffled, metadata, options).x, examples.x)
    for row in range(5):  # 01/02/2024, or 1.234 alone, show neither the form of dates nor the decimal sign
        PATIENTS[40 + row : 41 + row].to_csv(new, index=False, sep=";", decimal=",")
        np.testing.assert_array_equal(read_new_examples(new, metadata, options).x, examples.x[row : row + 1])


def test_values_that_training_did_not_have(table):
    _, metadata, _ = table
    names = [column["name"] for column in metadata["columns"]]
    row = pd.DataFrame([[None, "70.0 kg", 99.0, "2030-12-31", "west"]], columns=names)
    x, _, (unknown, far), _ = read_new_examples(row, metadata, ReadOptions())
    scale = metadata["standardized"]["inputs"]
    raw = x[0] * scale["scale"] + scale["offset"]
    ages = PATIENTS["age"][:40]
    np.testing.assert_allclose(raw[:4], [ages.median(), 70, 99, 22279], rtol=1e-4)
    np.testing.assert_allclose(raw[4:], 0, atol=1e-6)
    assert "'west'" in unknown
    assert far.startswith("the columns 'dose', 'admitted': most values lie far from those in training")
    for column, value in {"age": "old", "Weight": "154 lb", "admitted": "soon"}.items():
        with pytest.raises(InputError, match=f"column '{column}' holds '{value}' on row 0"):
            read_new_examples(row.assign(**{column: value}), metadata, ReadOptions())
    with pytest.raises(InputError, match="lacks the columns 'age', 'ward'"):
        read_new_examples(row.drop(columns=["age", "ward"]), metadata, ReadOptions())


def test_truth_values_of_r_and_of_pandas_are_the_same(tmp_path):
    table = pd.DataFrame({"urgent": ROWS // 2 * ["TRUE", "FALSE"], "age": PATIENTS["age"], "ill": PATIENTS["ill"]})
    table.to_csv(tmp_path / "r.csv", index=False)
    metadata, _ = learned(tmp_path / "r.csv", target_column="ill")
    table.drop(columns="ill").to_csv(tmp_path / "new.csv", index=False)
    frame = pd.read_csv(tmp_path / "new.csv")
    assert frame["urgent"].dtype == bool
    expected = read_new_examples(tmp_path / "new.csv", metadata, ReadOptions())
    examples = read_new_examples(frame, metadata, ReadOptions())
    np.testing.assert_array_equal(examples.x, expected.x)
    assert examples.notes == expected.notes == ()


def test_texts(tmp_path):
    x = np.array([f"a {word} text, no {number}" for number, word in enumerate(["good", "bad"] * 10)])
    metadata, x_test = learned((x, ["b", "a"] * 10, x[:6], ["b", "a"] * 3), (x[:6], ["b", "a"] * 3))
    assert same_rows(read_new_examples(x[:6].tolist(), metadata, ReadOptions()).x, x_test)
    np.savez(tmp_path / "new.npz", x=x[:6])
    assert same_rows(read_new_examples(tmp_path / "new.npz", metadata, ReadOptions()).x, x_test)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("dtype", ["int16", "int32", "float32"])
def test_audio(tmp_path, dtype):
    x, y = RNG.uniform(-0.9, 0.9, (20, 800)), np.arange(20) % 2
    x = (x if dtype == "float32" else x * 2**15).astype(dtype)
    np.savez(tmp_path / "a.npz", x_train=x, y_train=y, x_test=x[:6], y_test=y[:6], sample_rate=8000)
    metadata, x_test = learned(tmp_path / "a.npz", tmp_path / "a.npz")
    quiet = (x[:6] // 1000 if dtype == "int32" else x[:6]).astype(dtype)
    np.savez(tmp_path / "new.npz", x=np.pad(quiet, ((0, 0), (0, 50))), sample_rate=8000)
    examples = read_new_examples(tmp_path / "new.npz", metadata, ReadOptions())
    assert examples.x.shape == x_test.shape
    assert same_rows(read_new_examples(tmp_path / "a.npz", metadata, ReadOptions()).x, x_test)
    assert dtype == "int32" or same_rows(examples.x, x_test)


def test_images(tmp_path):
    pixels = RNG.integers(0, 256, (16, 5, 6, 3), dtype=np.uint8)
    for row, image in enumerate(pixels):
        folder = tmp_path / ("test" if row < 4 else "train") / "ab"[row % 2]
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{row:02}.png")
    metadata, x_test = learned(tmp_path, tmp_path / "test")
    examples = read_new_examples(tmp_path / "test", metadata, ReadOptions())
    assert same_rows(examples.x, x_test)
    assert examples.names == ["a/00.png", "a/02.png", "b/01.png", "b/03.png"]
    (one,) = read_new_examples(tmp_path / "test/b/01.png", metadata, ReadOptions()).x
    np.testing.assert_array_equal(one, examples.x[2])
    first = np.moveaxis(pixels[:4], -1, 1)  # PyTorch has the channels first
    assert same_rows(read_new_examples(first, metadata, ReadOptions()).x, x_test)
    with pytest.raises(InputError, match="undo the scaling"):
        read_new_examples(pixels / 255, metadata, ReadOptions())
    with pytest.raises(InputError, match=r"inputs \[examples, 5, 6, 3\], but got \[16, 6, 5, 3\]"):
        read_new_examples(pixels.swapaxes(1, 2), metadata, ReadOptions())


def test_lines_of_libsvm(tmp_path):
    """Columns begin at 0, which the new lines do not show."""
    lines = [f"{row % 2} {row % 3}:1 3:{row}" for row in range(20)]
    (tmp_path / "a.libsvm").write_text("\n".join(lines), "utf-8")
    (tmp_path / "a.libsvm.t").write_text("\n".join(lines[:6]), "utf-8")
    metadata, x_test = learned(tmp_path / "a.libsvm", tmp_path / "a.libsvm.t")
    (tmp_path / "new.libsvm").write_text("\n".join([lines[1], "0 3:2 7:5"]), "utf-8")
    examples = read_new_examples(tmp_path / "new.libsvm", metadata, ReadOptions())
    again = read_new_examples(tmp_path / "a.libsvm.t", metadata, ReadOptions())
    assert same_rows(again.x, x_test)
    np.testing.assert_array_equal(examples.x[0], again.x[1])
    assert examples.x.shape == (2, 4)
