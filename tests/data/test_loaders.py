"""Data in memory mean to ddjax what they mean to PyTorch."""

import numpy as np
import pandas as pd
import pytest
from testlib.records import plain_record

import ddjax
from ddjax.data.new_examples import read_new_examples
from ddjax.data.readers.memory import open_inputs
from ddjax.experiments.construction import inputs

torch = pytest.importorskip("torch")
from torch.nn.utils.rnn import pad_sequence  # noqa: E402
from torch.utils.data import BatchSampler, DataLoader, Subset, TensorDataset  # noqa: E402

X, Y = np.random.default_rng(0).random((60, 3), "f"), np.arange(60) % 4
EXAMPLES, ROWS = TensorDataset(torch.tensor(X), torch.tensor(Y)), [5, 3, 1, 9, 0, 7, 7]


class Parity(DataLoader):
    def __iter__(self):
        return ((x, y % 2) for x, y in super().__iter__())


def sort_batch(items):
    return torch.utils.data.default_collate(sorted(items, key=lambda item: int(item[1])))


def load(data, **keywords):
    return inputs.load_device_dataset(plain_record(dataset={"train": data, "test": data}, **keywords))


LOADERS = {
    "sampler": DataLoader(EXAMPLES, 2, sampler=ROWS),
    "drop_last": DataLoader(EXAMPLES, 16, drop_last=True),
    "batch_sampler": DataLoader(EXAMPLES, batch_sampler=[ROWS[:4], ROWS[4:]]),
    "batches as sampler": DataLoader(EXAMPLES, None, sampler=BatchSampler(ROWS, 3, drop_last=True)),
    "__iter__": Parity(EXAMPLES, 3, sampler=ROWS),
}


@pytest.mark.parametrize("loader", LOADERS.values(), ids=LOADERS)
def test_a_loader_gives_what_it_yields(loader):
    x, y = map(np.concatenate, zip(*loader, strict=True))
    dataset = load(loader)
    np.testing.assert_equal((dataset.x_train, dataset.x_test, open_inputs(loader).readers["train"]().x), (x, x, x))
    assert [int(dataset.classes[label]) for label in dataset.y_train] == y.tolist()
    assert plain_record(dataset=loader).batch_size == len(next(iter(loader))[0])


def test_a_shuffling_loader_gives_all_examples_but_no_predictions():
    loader = Parity(EXAMPLES, 16, shuffle=True, drop_last=True)
    np.testing.assert_equal(load(loader)[:2], (X, Y % 2))
    with pytest.raises(ddjax.InputError, match="shuffle=False"):
        open_inputs(loader)


def test_predictions_follow_a_collation_that_sorts():
    loader = DataLoader(EXAMPLES, 8, collate_fn=sort_batch)
    np.testing.assert_equal(open_inputs(loader).readers["train"]().x, np.concatenate([x for x, _ in loader]))


def clients(*sizes):
    return [DataLoader(Subset(EXAMPLES, range(count)), size) for count, size in zip((10, 40), sizes, strict=True)]


def test_clients_agree_on_a_batch_size():
    assert [plain_record(dataset=clients(*sizes)).batch_size for sizes in ((10, 40), (10, 16))] == [0, 16]
    assert plain_record(dataset=clients(4, 8), batch_size=5).batch_size == 5
    with pytest.raises(ddjax.InputError, match=r"batch sizes from 4 to 8.*set batch_size"):
        plain_record(dataset=clients(4, 8))


def archive(**arrays):
    np.savez("reference.npz", **arrays)
    return "reference.npz"


CONTAINERS = {
    "array": lambda: X,
    "tensor": lambda: torch.tensor(X),
    "tuple": lambda: (X,),
    "no targets": lambda: (X, None),
    "rows": X.tolist,
    "tensors": lambda: [*torch.tensor(X)],
    "dictionary": lambda: {"x": X},
    "dataset": lambda: TensorDataset(torch.tensor(X)),
    "loader": lambda: DataLoader(torch.tensor(X), 7, shuffle=True),
    "frame": lambda: pd.DataFrame(X),
    "hub": lambda: pytest.importorskip("datasets").Dataset.from_dict({"x": X}),
    "npz": lambda: archive(x=X),
    "unnamed npz": lambda: archive(arr_0=X),
}


def reference_inputs(**keywords):
    return inputs.load_reference(plain_record(**keywords)).x_train


@pytest.mark.parametrize("container", CONTAINERS.values(), ids=CONTAINERS)
def test_a_reference_set_needs_no_labels(container, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.testing.assert_allclose(reference_inputs(dataset=(X, Y), reference_dataset=container()), X)


def test_reference_texts_and_columns_match_those_of_the_devices():
    texts, frame = [f"word{n} and more" for n in range(60)], pd.DataFrame(X, columns=[*"abc"])
    np.testing.assert_equal(reference_inputs(dataset=(texts, Y), reference_dataset=texts), load((texts, Y)).x_train)
    np.testing.assert_allclose(reference_inputs(dataset=(frame, Y), reference_dataset=frame[[*"cab"]]), X)


def pad(longest, token, side, length=None):
    texts = [torch.arange(2, 4 + n % (longest - 1)) for n in range(20)] + [torch.full([length or longest], 2)]
    return pad_sequence(texts, True, token, side)[:-1].numpy()


@pytest.mark.parametrize(("token", "side"), [(0, "right"), (1, "right"), (50, "left")])
@pytest.mark.parametrize("named", [False, True])
def test_texts_are_padded_as_their_owners_pad_them(token, side, named):
    def wrap(longest):
        pairs = zip(pad(longest, token, side), Y[:20], strict=True)
        return [{"input_ids": x, "label": y} for x, y in pairs] if named else [*pairs]

    data = {"train": [wrap(5), wrap(8)], "test": wrap(6)[3::5]}
    settings = plain_record(dataset=data, models="embedding_bag", reference_dataset=pad(4, token, side))
    dataset, expected = inputs.load_device_dataset(settings), {n: pad(n, token, side, 8) for n in (4, 5, 6, 8)}
    np.testing.assert_equal(
        (dataset.x_train, dataset.x_test), (np.vstack([expected[5], expected[8]]), expected[6][3::5])
    )
    problem, metadata = inputs.prepare_inputs(settings, ddjax.build_topology("ring", 2), 1)
    assert {*map(tuple, problem.reference.tolist())} <= {*map(tuple, expected[4].tolist())}
    for x in (pad(5, token, side), pad(5, token, side, 11)):
        examples = read_new_examples(x, metadata, inputs.read_options(settings.values()))
        np.testing.assert_equal((examples.x, examples.notes), (expected[5], ()))


def test_tables_of_integers_are_not_padded():
    settings = plain_record(dataset=[(pad(n, 0, "right"), Y[:20]) for n in (5, 8)], models="linear")
    with pytest.raises(ddjax.InputError, match="same shape"):
        inputs.load_device_dataset(settings)


def test_signals_are_no_images():
    def net():
        return torch.nn.Sequential(torch.nn.Conv1d(9, 2, 3), torch.nn.MaxPool1d(2), torch.nn.Flatten())

    def image_net():
        return torch.nn.Sequential(torch.nn.Conv2d(1, 2, (1, 3)), torch.nn.Conv2d(2, 2, (3, 1)))

    assert [inputs.find_signal_model(plain_record(models=model)) for model in (net, image_net, "cnn")] == [
        "net",
        "",
        "",
    ]
    signals = {"dataset": (np.zeros((60, 9, 32), "f"), Y), "models": net, "augment": "flip", "devices": 2}
    with pytest.raises(ddjax.InputError, match="augment=flip is for images"):
        inputs.prepare_inputs(plain_record(**signals), ddjax.build_topology("ring", 2), 1)
