"""Sensor recordings as people save them."""

import re
from pathlib import Path

import numpy as np
import pytest

import ddjax
from ddjax import InputError, load_dataset
from ddjax.data import ReadOptions
from ddjax.data.new_examples import read_new_examples, read_reference

SIGNALS = np.random.default_rng(0).normal(size=(10, 12, 3)).round(3)
PATTERN = "d/{split}/{label}/*"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(edit=str, suffix="csv", signals=SIGNALS):
    """The first eight signals are the training set, in this order."""
    for n, signal in enumerate(signals):
        path = Path("d", "train" if n < 8 else "test", "a" if n < 4 or n == 8 else "b", f"{n}.{suffix}")
        path.parent.mkdir(parents=True, exist_ok=True)
        text = "x,y,z\n" + "".join(",".join(f"{value:.3f}" for value in row) + "\n" for row in signal)
        path.write_text(edit(text), "utf-8")


def drop_header(text):
    return text.partition("\n")[2]


def add_place_and_time(text):
    header, *rows = text.splitlines()
    return "\n".join([f"time,{header},label", *(f"12:00:{n:02},{row},wrist" for n, row in enumerate(rows))])


EDITS = {
    "title": lambda text: "Recorded at 50 Hz\n\n" + text,
    "title without a header": lambda text: "Recorded at 50 Hz\n" + drop_header(text),
    "dashes": lambda text: text.replace("\n", "\n-,-,-\n", 1),
    "units": lambda text: text.replace("\n", "\nm/s2,m/s2,m/s2\n", 1),
    "Excel": lambda text: "sep=;\n" + text.replace(",", ";").replace(".", ","),
    "minus": lambda text: text.replace("-", "−"),
    "comments": lambda text: "# 50 Hz, 3 axes\n# " + text.replace(",", " "),
    "semicolon at the end": lambda text: drop_header(text).replace("\n", ";\n"),
    "row numbers": lambda text: "".join(f"{n - 1 if n else ''},{row}\n" for n, row in enumerate(text.split())),
    "numbered header": lambda text: text.replace("x,y,z", "0,1,2"),
}


@pytest.mark.parametrize("suffix", ["csv", "txt"])
@pytest.mark.parametrize("edit", EDITS)
def test_a_recording_is_the_same_in_every_form(edit, suffix):
    save(EDITS[edit], suffix)
    np.testing.assert_array_equal(load_dataset(PATTERN).x_train, SIGNALS[:8])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("0\n1\n5\n2\n", [[0], [1], [5], [2]]),
        ("0\nNaN\n4\n2\n", [[0], [2], [4], [2]]),
        ("acc x  acc y\n\t0.5  1\n\t5  2\n", [[0.5, 1], [5, 2]]),
        ('"1,500.5",1\n"2,500.5",2\n' * 2, [[1500.5, 1], [2500.5, 2]] * 2),
        ("0 1 5 2\n", [[0], [1], [5], [2]]),
        ("0,1\n5,2\n7,3\n", [[0, 1], [5, 2], [7, 3]]),
        ("0,5 1,5\n2,5 3,5\n" * 2, [[0.5, 1.5], [2.5, 3.5]] * 2),
        ("9,812;1,250\n9,811;1,500\n" * 2, [[9.812, 1.25], [9.811, 1.5]] * 2),
        ("x,y\n1,NaN\n#N/A,4\n5,6\n7,\n", [[1, 4], [3, 4], [5, 6], [7, 6]]),
    ],
)
def test_the_numbers_of_a_small_recording(text, expected):
    save(lambda _: text)
    np.testing.assert_array_equal(load_dataset(PATTERN).x_train[0], expected)


def test_missing_values_are_noted():
    save(lambda text: text.rpartition(",")[0] + ",NaN\n")
    assert "interpolated 10 missing values in 10 signals" in "".join(load_dataset(PATTERN).notes)


@pytest.mark.parametrize(("spec", "suffix"), [(PATTERN, "csv"), ("d", "txt")])
def test_the_columns_that_the_refusal_names_can_be_ignored(spec, suffix):
    save(lambda text: f"Trial {text[9:11]}\n{add_place_and_time(text)}", suffix)
    with pytest.raises(InputError, match="column 'time' holds '12:00:11'") as refusal:
        load_dataset(spec)
    ignored = re.search(r"--ignore_columns=(\S+);", str(refusal.value))[1]
    data = load_dataset(spec, ignore_columns=ignored)
    np.testing.assert_array_equal(data.x_train, SIGNALS[:8])
    np.testing.assert_array_equal(read_reference(spec, data, ignore_columns=ignored).x_train, data.x_train)
    problem, metadata = ddjax.data.prepare_problem(data, np.ones((1, 1)), reference_source="none")
    for _ in "with the columns", "without them":
        new = read_new_examples(f"d/test/a/8.{suffix}", metadata, ReadOptions(ignore_columns=ignored))
        np.testing.assert_allclose(new.x[0], problem.x_test[0], atol=1e-6)
        save(suffix=suffix)
    with pytest.raises(InputError, match="unknown column to ignore 'time'"):
        load_dataset(PATTERN, ignore_columns=ignored)


def test_a_table_that_names_recordings_passes_on_the_columns_that_it_lacks():
    save(add_place_and_time, "txt")
    rows = [f"{path.as_posix()},{path.parent.name},ann\n" for path in sorted(Path().glob("d/*/*/*"))]
    Path("labels.csv").write_text("file,activity,person\n" + "".join(rows), "utf-8")
    data = load_dataset("labels.csv", ignore_columns="person+time+label", target_column="activity")
    np.testing.assert_array_equal(data.x_train, SIGNALS[:8])


def test_a_malformed_recording_is_refused_and_not_read_as_a_table():
    save(lambda text: text + "".join(f"1,2,error {n}\n" for n in range(3)))
    with pytest.raises(InputError, match="line 14 has 'error 0'"):
        load_dataset(PATTERN)


def test_files_of_mostly_words_stay_tables_with_a_note():
    save(lambda _: "age,town,job\n" + "".join(f"{n},{'ab'[n % 2]}ury,{'cde'[n % 3]}ook\n" for n in range(12)))
    data = load_dataset(PATTERN)
    assert data.x_train.shape == (96, 6)
    assert "each row is an example" in "".join(data.notes)
