"""Numbers that stand for missing values are noted, and ordinary numbers are not."""

import numpy as np
import pytest
from sklearn import datasets

from ddjax.data.preprocessing.sentinels import sentinel_notes
from ddjax.data.rows import Streamed

RNG = np.random.default_rng(0)
NORMAL = RNG.normal(size=600)
AGES = RNG.integers(18, 90, 600)
HEIGHTS = np.linspace(-400, 8800, 600)


def with_mark(values, mark, step=6):
    return np.where(np.arange(len(values)) % step == 0, mark, values)


@pytest.mark.parametrize(
    ("values", "mark"),
    [
        (with_mark(NORMAL, -999), "-999"),
        (with_mark(NORMAL, -200, 50), "-200"),
        (with_mark(NORMAL, 1e20), "1e+20"),
        (with_mark(HEIGHTS, -9999), "-9999"),  # nearer than three times the range
        (with_mark(AGES, -1), "-1"),
        (with_mark(AGES, 999, 200), "999"),
        (np.where(np.arange(600) % 10 == 0, 10 * AGES, -200), "-200"),  # in nine of ten rows
        (with_mark(1900 + AGES, 0), "0"),
    ],
)
def test_marks_of_missing_values(values, mark):
    (note,) = sentinel_notes("column 'a'", values, "leave it empty")
    assert note.startswith(f"column 'a': {mark} is in {(values == float(mark)).sum()} rows, far from")
    assert note.endswith("leave it empty")


@pytest.mark.parametrize(
    "values",
    [
        NORMAL,
        AGES,
        np.round(RNG.normal([0, 2, 5, 20], [1, 2, 3, 8], (9000, 4))),
        RNG.poisson([0.01, 0.1, 1, 10], (9000, 4)),
        np.eye(10)[RNG.integers(0, 10, 600)],
        np.arange(600) % 3 - 1,
        2 * datasets.load_digits().data / 16 - 1,
        datasets.load_wine().data,
        datasets.load_breast_cancer().data,
        datasets.load_diabetes().target,
        np.zeros((5, 2)),
        np.zeros((0, 2)),
        np.array(["a", "b"]),
    ],
)
def test_ordinary_numbers(values):
    assert sentinel_notes("x", values, "") == []


def test_columns_and_blocks():
    x = RNG.normal(size=(60, 4))
    x[::7, 1] = -999
    assert "x: -999 is in 9 rows of column [:, 1], far" in sentinel_notes("x", x, "")[0]
    x[::5, 3] = -999
    assert "x: -999 is in 21 entries of 2 columns, from column [:, 1], far" in sentinel_notes("x", x, "")[0]
    parts = Streamed(x.shape, x.dtype, lambda: iter(np.split(x, 6)))
    assert sentinel_notes("x", parts, "") == sentinel_notes("x", x, "")
    pictures = x.reshape(60, 2, 2)
    assert "x: -999 is in 21 entries, far" in sentinel_notes("x", pictures, "")[0]


@pytest.mark.parametrize("shape", [(600,), (200, 3), (50, 4, 3)])
@pytest.mark.parametrize(("values", "mark"), [(AGES // 4, 255), (255 - AGES // 4, 0), (0 * AGES, 0), (AGES, 17)])
def test_unsigned_integers_get_the_notes_of_the_same_floats(values, mark, shape):
    values = with_mark(values, mark, 7).reshape(shape)
    notes = sentinel_notes("x", values.astype(np.uint8), "")
    assert notes == sentinel_notes("x", values.astype(float), "")
    assert bool(notes) == (np.ptp(values) > 200)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("values", "count"), [([0, 0, 1, 6e307], 0), ([-1.7e308, -1.7e308, 1e308, 1.7e308], 1)])
def test_numbers_near_the_largest_float_are_compared_without_a_warning(values, count):
    assert len(sentinel_notes("x", np.array(values), "")) == count
