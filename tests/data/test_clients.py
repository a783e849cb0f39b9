"""Device n is client n, whatever the seed and the container."""

import io
import json
import pickle

import numpy as np
import pandas as pd
import pytest
from testlib.records import plain_record

import ddjax
from ddjax.data.partitioning.index_files import read_index_file
from ddjax.data.readers.plain_pickles import load_plain_pickle
from ddjax.experiments.construction.inputs import prepare_inputs

ROWS = np.arange(120)
X, Y = np.stack([ROWS, ROWS % 7], 1).astype("f"), ROWS % 3  # the first column tells the row
THIRDS = [ROWS[n::3] for n in range(3)]


def prepare(**keywords):
    settings = plain_record(**{"algorithm": "fedavg", "models": "linear", "standardize": "none"} | keywords)
    return prepare_inputs(settings, ddjax.build_topology("ring", settings.devices), 1)


def held(problem):
    """The rows of the user's data that each device holds."""
    x = np.asarray(problem.x[:]).reshape(len(problem.y), -1)[:, 0].astype(int)
    return [{*x[rows[:count]]} for rows, count in zip(*map(np.asarray, problem[2:4]), strict=True)]


def assert_within(problem, parts):
    assert [rows <= {*part} and len(rows) > 0 for rows, part in zip(held(problem), parts, strict=True)] == [True] * len(
        parts
    )


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("form", ["list", "table"])
def test_no_client_vanishes(form, seed):
    parts = np.split(ROWS, [40, 41, 42, 43, 44, 45, 46, 47, 48, 49, 50])
    settings = {"dataset": [(X[part], Y[part]) for part in parts]}
    if form == "table":
        table = pd.DataFrame(X).assign(y=Y, site=np.repeat(range(12), [*map(len, parts)]))
        settings = {"dataset": table, "target_column": "y", "partition": "natural:site", "devices": 12}
        settings["keep_columns"] = "0"
    problem, _ = prepare(**settings, validation_examples=20, seed=seed)
    assert_within(problem, parts)
    assert (len(problem.y_test), len(problem.reference), len(problem.y)) == (24, 19, 57)


def test_a_client_without_examples_is_named():
    with pytest.raises(ddjax.InputError, match="client 'b': it has no example"):
        plain_record(dataset={"a": (X, Y), "b": (X[:0], Y[:0])})


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("form", ["arrays", "table"])
def test_indices_count_the_rows_of_the_file(form, seed, tmp_path):
    parts = [part[:25].tolist() for part in THIRDS]
    (tmp_path / "split.json").write_text(json.dumps(parts), "utf-8")
    data = (
        {"dataset": (X, Y)}
        if form == "arrays"
        else {"dataset": pd.DataFrame(X).assign(y=Y), "target_column": "y", "keep_columns": "0"}
    )
    problem, _ = prepare(**data, devices=3, partition=f"indices:{tmp_path}/split.json", seed=seed)
    assert held(problem) == [{*part} for part in parts]


def test_a_file_that_lists_every_row_loses_only_the_test_set(tmp_path):
    (tmp_path / "split.json").write_text(json.dumps([part.tolist() for part in THIRDS]), "utf-8")
    problem, metadata = prepare(dataset=(X, Y), devices=3, partition=f"indices:{tmp_path}/split.json")
    assert_within(problem, THIRDS)
    assert (len(problem.y), len(problem.y_test), len(problem.reference)) == (96, 24, 0)
    assert any("the test set takes 24 of the examples" in note for note in metadata["notes"])


@pytest.mark.parametrize("data", [(X, Y), (X[:90], Y[:90], X[90:], Y[90:])], ids=["whole", "split"])
def test_a_partition_of_fl_bench_counts_both_splits(data, tmp_path):
    clients = [{"train": part[10:], "val": part[:0], "test": part[:10]} for part in THIRDS]
    (tmp_path / "partition.pkl").write_bytes(pickle.dumps({"separation": {"total": 3}, "data_indices": clients}))
    problem, _ = prepare(dataset=data, devices=3, partition=f"indices:{tmp_path}/partition.pkl")
    assert held(problem) == [{*part[10:]} for part in THIRDS]
    x, _, holders = map(np.asarray, problem.private_test)
    assert (sorted(x[:, 0]), holders.tolist()) == ([*range(30)], (x[:, 0] % 3).tolist())


def pairs(rows):
    return X[rows], Y[rows]


@pytest.mark.parametrize(
    "data",
    [
        {"train": [pairs(part[10:]) for part in THIRDS], "test": [pairs(part[:10]) for part in THIRDS]},
        [{"train": pairs(part[10:]), "test": pairs(part[:10])} for part in THIRDS],
        [(pairs(part[10:]), pairs(part[:10])) for part in THIRDS],
        {name: (*pairs(part[10:]), *pairs(part[:10])) for name, part in zip("zya", THIRDS, strict=True)},
        {
            "train": {n: pairs(THIRDS[n][10:]) for n in (2, 0, 1)},
            "test": {n: dict(zip("xy", pairs(THIRDS[n][:10]), strict=True)) for n in (1, 2, 0)},
        },
    ],
)
def test_clients_keep_their_own_test_sets(data):
    problem, _ = prepare(dataset=data)
    assert_within(problem, [part[10:] for part in THIRDS])
    x, _, holders = map(np.asarray, problem.private_test)
    assert (len(problem.y_test), holders.tolist()) == (30, (x[:, 0] % 3).tolist())


def test_a_list_of_examples_is_one_dataset():
    problem, metadata = prepare(dataset=[*zip(X, Y, strict=True)], devices=4)
    assert (metadata["examples"]["partition"], problem.x.shape[1:]) == ("dirichlet", (2,))


def test_a_table_beside_its_targets_may_have_categories():
    table = pd.DataFrame({"size": X[:, 0] / 7, "smoker": np.where(Y, "yes", "no")})
    assert prepare(dataset=(table, pd.Series(ROWS % 2)), devices=2)[0].x.shape[1] == 3


def test_withheld_examples_are_named(capsys):
    ddjax.train(dataset=(X, Y), algorithm="fedavg", models="linear", devices=2, rounds=0)
    assert (
        "24 training examples are withheld for it, as in distillation; set reference_dataset='none'"
        in capsys.readouterr().out
    )


class TestPyTorch:
    @pytest.fixture(autouse=True)
    def _dataset(self):
        self.torch = pytest.importorskip("torch")
        self.data = self.torch.utils.data
        self.whole = self.data.TensorDataset(self.torch.tensor(X), self.torch.tensor(Y))

    def test_a_loader_gives_what_its_sampler_selects(self):
        loaders = [
            self.data.DataLoader(self.whole, 7, sampler=self.data.SubsetRandomSampler(part.tolist()), drop_last=True)
            for part in THIRDS
        ]
        problem, _ = prepare(dataset={"train": loaders, "test": self.whole}, reference_dataset="none")
        assert (held(problem), plain_record(dataset=loaders).batch_size) == ([{*part} for part in THIRDS], 7)

    def test_a_loader_applies_its_collation(self):
        def collate(items):
            x, y = self.data.default_collate(items)
            return x[:, :1], y

        assert prepare(dataset=self.data.DataLoader(self.whole, 8, collate_fn=collate), devices=2)[0].x.shape[1] == 1

    def test_randomness_is_refused(self):
        whole, torch = self.whole, self.torch

        class Noisy(self.data.Dataset):
            def __len__(self):
                return len(whole)

            def __getitem__(self, row):
                return whole[row][0] + (torch.rand(()) < 0.2), whole[row][1]

        with pytest.raises(ddjax.InputError, match="random augmentation"):
            plain_record(dataset=Noisy())
        with pytest.raises(ddjax.InputError, match="sampler WeightedRandomSampler"):
            plain_record(dataset=self.data.DataLoader(whole, sampler=self.data.WeightedRandomSampler(ROWS + 1.0, 120)))

    def test_items_may_be_dictionaries(self):
        items = [{"image": x.expand(1, 5, 2), "label": y, "mask": x, "index": 0} for x, y in self.whole]
        problem, _ = prepare(dataset=[self.data.Subset(items, part) for part in THIRDS])
        assert_within(problem, THIRDS)
        assert problem.x.shape[1:] == (5, 2, 1)

    @pytest.mark.parametrize("axis", [1, 3])
    def test_channels_may_be_first_or_last(self, axis):
        images = self.torch.arange(3.0).expand(120, 6, 8, 3).movedim(3, axis).bfloat16()
        problem, _ = prepare(dataset=self.data.TensorDataset(images, self.torch.tensor(Y)), devices=2)
        np.testing.assert_array_equal(problem.x_test[0], np.broadcast_to(range(3), (6, 8, 3)))


@pytest.mark.parametrize("form", ["transform", "format"])
def test_a_dataset_of_hugging_face_is_read_as_it_is_indexed(form):
    datasets = pytest.importorskip("datasets")
    plain = datasets.Dataset.from_dict({"a": X[:, 0], "b": X[:, 1], "label": [*map("xyz".__getitem__, Y)]})
    plain = plain.class_encode_column("label")
    data = plain.with_format("numpy", columns=["a", "label"])
    if form == "transform":
        data = plain.with_transform(lambda batch: {"a": np.add(batch["a"], 1000), "label": batch["label"]})
    problem, metadata = prepare(dataset=data, devices=2)
    assert (problem.x.shape[1], metadata["classes"]) == (1, ["x", "y", "z"])
    assert (np.asarray(problem.x_test) >= 1000).all() == (form == "transform")


def test_indices_may_come_from_savetxt_or_a_transposed_pickle(tmp_path):
    np.savetxt(tmp_path / "parts.txt", THIRDS, header="three devices")
    np.testing.assert_equal(read_index_file(str(tmp_path / "parts.txt"), 120, 3), THIRDS)
    array = ROWS.reshape(4, 5, 6).transpose(1, 2, 0)
    np.testing.assert_equal(load_plain_pickle(io.BytesIO(pickle.dumps(array, 5)), "array"), array)


def test_a_list_of_clients_with_one_example_each_is_a_list_of_clients():
    clients = [(X[n : n + 1], Y[n : n + 1]) for n in range(40)]
    problem, _ = prepare(dataset={"train": clients, "test": (X[40:], Y[40:])}, reference_dataset="none")
    assert held(problem) == [{n} for n in range(40)]
    images = [(np.zeros((1, 4, 4), np.float32), y) for _, y in clients]
    with pytest.raises(ddjax.InputError, match="can be images or clients with one example each"):
        prepare(dataset=images)
