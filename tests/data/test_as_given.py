"""Dictionaries of arrays and data for a user's loss reach the model and the loss unchanged, from every container."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddjax
from ddjax.models.packing import Packing

RNG = np.random.default_rng(0)
X = {
    "ids": RNG.integers(2**24, 2**31, (10, 3)),
    "mask": RNG.random((10, 3)) > 0.5,
    "half": RNG.normal(size=(10, 1, 3)).astype(jnp.bfloat16),
    "age": np.arange(10, dtype=np.int8),
}
Y = np.arange(10) % 2 * 3 + 2


class Source:
    def __init__(self, get):
        self._get = get

    def __len__(self):
        return len(Y)

    def __getitem__(self, row):
        return self._get(row)


def take(rows):
    return {name: array[rows] for name, array in X.items()}


@pytest.mark.parametrize(
    "data",
    [
        (X, Y),
        (X, Y, X, Y),
        {"train": {"x": X, "y": Y}},
        [(take(slice(4)), Y[:4]), (take(slice(4, 10)), Y[4:])],
        X | {"label": Y},
        Source(lambda row: (take(row), Y[row])),
        Source(lambda row: take(row) | {"label": Y[row]}),
    ],
)
def test_examples_come_back_as_they_were_given(data):
    dataset = ddjax.load_dataset(data, as_given=True, needs_test_set=False)
    packing = Packing.from_json(dataset.source["fields"])
    np.testing.assert_array_equal(dataset.y_train, Y)
    for unpack in (packing.unpack, jax.jit(packing.unpack)):
        arrays = unpack(dataset.x_train)
        for name, array in X.items():
            assert arrays[name].dtype == jax.dtypes.canonicalize_dtype(array.dtype)
            np.testing.assert_array_equal(np.asarray(arrays[name], float), array.astype(float))


def test_the_labels_of_a_table_keep_their_numbers(tmp_path):
    (tmp_path / "table.csv").write_text(
        "a,y\n" + "".join(f"{100 * row},{label}\n" for row, label in enumerate(Y)), "utf-8"
    )
    dataset = ddjax.load_dataset(tmp_path / "table.csv", target_column="y", as_given=True, needs_test_set=False)
    problem = ddjax.make_problem(dataset, np.ones((1, 1)), partition="iid", reference_source="none")
    np.testing.assert_array_equal(problem.x_test[:, 0] // 100 % 2 * 3 + 2, problem.y_test)


@pytest.mark.parametrize(
    ("x", "message"),
    [(X | {"ids": X["ids"] * 2**10}, "int32 cannot hold"), (X | {"age": np.arange(9)}, "the same examples")],
)
def test_refusals(x, message):
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.load_dataset((x, Y), as_given=True)
