"""Data in memory give the same dataset in each form that `ddjax.train` takes."""

import inspect

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.data import ReadOptions
from ddjax.data.partitioning.options import SplitOptions
from ddjax.data.readers.memory import wrap_dataset

X = np.random.default_rng(0).normal(size=(60, 2)).round(3)
Y = np.array(["cat", "dog", "eel"] * 20)
FRAME = pd.DataFrame({"a": X[:, 0], "b": X[:, 1], "animal": Y})


def form(kind, rows):
    if kind == "arrays":
        return X[rows], Y[rows]
    if kind == "pytorch":
        torch = pytest.importorskip("torch")
        return torch.utils.data.Subset([*zip(torch.from_numpy(X), Y, strict=True)], range(60)[rows])
    if kind == "huggingface":
        return pytest.importorskip("datasets").Dataset.from_pandas(FRAME).select([*range(60)[rows]])
    return FRAME.iloc[rows]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("kind", ["arrays", "pytorch", "dataframe", "huggingface"])
def test_each_device_holds_its_own_dataset(kind):
    data = {"train": [form(kind, slice(n * 4, n * 4 + 4)) for n in range(12)], "test": form(kind, slice(48, 60))}
    wrapped = wrap_dataset(data, str)
    dataset = wrapped.entry.build(ReadOptions(target_column="animal" * ("target_column" in wrapped.entry.uses)))
    assert (wrapped.entry.name, wrapped.implied["devices"], dataset.classes) == (kind, 12, ("cat", "dog", "eel"))
    np.testing.assert_allclose(np.concatenate([dataset.x_train, dataset.x_test]), X, atol=1e-6)
    np.testing.assert_array_equal(dataset.owner, np.arange(48) // 4)
    assert wrapped.digest == wrap_dataset(data, str).digest != wrap_dataset(data["train"], str).digest


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("kind", ["dataframe", "huggingface"])
def test_a_table_trains_and_predicts(kind):
    settings = {"algorithm": "fedavg", "devices": 2, "models": "linear", "rounds": 1, "verbose": False}
    run = ddjax.train(dataset=form(kind, slice(None)), target_column="animal", **settings)
    assert run.predict(form(kind, slice(5)))["class"].tolist() == run.predict(FRAME)["class"][:5].tolist()


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (X, r"got a ndarray; pass the inputs with their targets, as \(x, y\)"),
        ((X, Y[:5]), "the same number of examples, got 60 and 5"),
        ([(X, Y), FRAME], "of one kind"),
        ({"training": (X, Y)}, "needs the key 'train'"),
    ],
)
def test_other_forms_are_refused(data, message):
    with pytest.raises(ddjax.InputError, match=message):
        wrap_dataset(data, str)


def test_make_problem_shows_all_its_keywords():
    parameters = [*inspect.signature(ddjax.make_problem).parameters.values()][2:]
    assert {parameter.name: parameter.default for parameter in parameters} == SplitOptions()._asdict()
