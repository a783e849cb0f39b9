"""Partitions with exactly k classes per device, and partitions from files of indices."""

import collections
import json
import pickle
from pathlib import Path

import numpy as np
import pytest
from testlib.commands import FAST, call, one_line, rows, sweep

from ddjax.data import Dataset, apply_partition, prepare_problem
from ddjax.errors import InputError

NETWORK = np.ones((3, 3)) / 3
PARTS = [[5, 0, 17, 3], [39, 8], [20, 21, 22, 1, 30, 31]]
UNLISTED = set(range(40)).difference(*PARTS)


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("counts", "devices", "k", "per_device"),
    [
        ([60] * 10, 20, 2, 0),
        ([60] * 10, 7, 3, 0),
        ([60] * 10, 7, 10, 0),
        ([60] * 10, 20, 3, 4),
        ([9] * 150, 400, 1, 0),
        ([99, 3, 3], 6, 2, 0),  # possible only if every device has the first class
    ],
)
def test_each_device_has_exactly_k_classes(counts, devices, k, per_device):
    rng = np.random.default_rng(0)
    labels = rng.permutation(np.repeat(np.arange(len(counts)), counts))
    parts = apply_partition(f"pathological:{k}", labels, devices, rng, examples_per_device=per_device)
    assert [len(set(labels[part])) for part in parts] == [k] * devices
    assert len(set(np.concatenate(parts))) == sum(map(len, parts)) == (per_device * devices or len(labels))
    table = np.array([np.bincount(labels[part], minlength=len(counts)) for part in parts])
    assert all(np.ptp(column[column > 0]) <= 1 for column in table.T)
    assert len(set(counts)) > 1 or np.ptp((table > 0).sum(0)) <= 1


@pytest.mark.parametrize(
    ("spec", "devices", "per_device", "message"),
    [
        ("pathological:11", 4, 0, "needs at least 11 classes, but the examples have 10"),
        ("pathological:3", 40, 0, "too few examples for 40 devices"),
        ("pathological:3", 4, 2, "too few examples for 4 devices"),
        ("pathological:1", 2, 15, "classes with 20 examples in all, but 30 are needed"),
        ("indices:a.json", 2, 0, "use make_problem"),
    ],
)
def test_impossible_partitions_are_refused(spec, devices, per_device, message):
    with pytest.raises(InputError, match=message):
        apply_partition(spec, np.arange(100) % 10, devices, np.random.default_rng(0), examples_per_device=per_device)


def divide(path="a.json", **options):
    """Return the indices on each device, and the prepared problem; each input is the index of its example."""
    x, y = np.arange(50.0)[:, None], np.arange(50, dtype=np.int32) % 2
    dataset = Dataset(x[:40], y[:40], x[40:], y[40:], 2)
    prepared = prepare_problem(dataset, NETWORK, partition=f"indices:{path}", standardize="none", **options)
    problem = prepared.problem
    pairs = zip(np.asarray(problem.private_indices), np.asarray(problem.private_counts), strict=True)
    return [sorted(indices(np.asarray(problem.x)[part[:count]])) for part, count in pairs], prepared


def indices(x):
    return np.asarray(x)[:, 0].astype(int).tolist()


def write_json(content):
    Path("a.json").write_text(json.dumps(content), "utf-8")


NAMED = {"client_10": PARTS[2], "client_0": PARTS[0], "client_2": PARTS[1]}
HOLDERS = [next((n for n, part in enumerate(PARTS) if row in part), -1) for row in range(40)]
FORMS = {
    "lists.json": lambda path: path.write_text(json.dumps(PARTS), "utf-8"),
    "names.json": lambda path: path.write_text(json.dumps(NAMED), "utf-8"),
    "sets.pkl": lambda path: path.write_bytes(pickle.dumps({n: set(np.array(p)) for n, p in enumerate(PARTS)}, 2)),
    "floats.pkl": lambda path: path.write_bytes(pickle.dumps([np.array(part, float) for part in PARTS], 5)),
    "default.pkl": lambda path: path.write_bytes(pickle.dumps(collections.defaultdict(list, NAMED))),
    "dict.npy": lambda path: np.save(path, dict(enumerate(map(np.array, PARTS)))),
    "ragged.npy": lambda path: np.save(path, np.array(PARTS, object)),
    "holders.npy": lambda path: np.save(path, HOLDERS),
    "arrays.npz": lambda path: np.savez(path, **NAMED),
    "holders.npz": lambda path: np.savez(path, device=HOLDERS),
    "lines.txt": lambda path: path.write_text("".join(" ".join(map(str, part)) + "\n" for part in PARTS), "utf-8"),
    "holders.csv": lambda path: path.write_text("\n".join(map(str, HOLDERS)), "utf-8"),
}


@pytest.mark.parametrize("name", FORMS)
def test_each_form_of_file_gives_the_listed_examples(name):
    FORMS[name](Path(name))
    assert divide(name)[0] == [sorted(part) for part in PARTS]


@pytest.mark.parametrize("seed", [0, 1])
@pytest.mark.parametrize(
    "options",
    [{"validation_examples": 24}, {"validation_examples": 8, "reference_size": 4, "reference_classes": ["1"]}],
)
def test_reference_and_validation_examples_come_from_unlisted_examples(seed, options):
    write_json(PARTS)
    parts, (problem, metadata) = divide(seed=seed, evaluate_on="validation", **options)
    assert parts == [sorted(part) for part in PARTS]
    held_out = indices(problem.reference) + indices(problem.x_test)
    assert len(set(held_out)) == len(held_out) == options["validation_examples"] + 4
    assert set(held_out) <= UNLISTED
    assert not any("differs" in note for note in metadata["notes"])


def test_a_file_that_lists_all_examples_is_changed_only_on_request():
    full = np.arange(40).reshape(4, 10)[:3].tolist()
    full[2] += range(30, 40)
    write_json(full)
    with pytest.raises(InputError, match="leaves no training example for the reference set"):
        divide()
    for source in ("none", "noise"):
        assert divide(reference_source=source)[0] == full
    parts, (problem, metadata) = divide(reference_size=5, validation_examples=3, evaluate_on="validation")
    held_out = indices(problem.reference) + indices(problem.x_test)
    assert parts == [[row for row in part if row not in held_out] for part in full]
    assert any("take 8 of the 40 examples that it lists" in note for note in metadata["notes"])


def test_new_devices_local_tests_and_repeated_examples():
    write_json([*PARTS, [2, 4, 5]])
    parts, (problem, _) = divide(new_devices=0.3, private_test=0.5)
    assert indices(problem.new_devices[0]) == [2, 4]  # a device trains on example 5
    tests = np.array(indices(problem.private_test[0]))
    for n, part in enumerate(parts):
        assert sorted([*part, *tests[np.asarray(problem.private_test[2]) == n]]) == sorted(PARTS[n])
    assert [*map(len, divide(new_devices=0.3, examples_per_device=3)[0])] == [3, 2, 3]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.json", "[[0], [1]]", "examples of 2 devices, but the run has 3"),
        ("a.json", "[[0], [], [1]]", "gives device 1 no example"),
        ("a.json", "[[0], [40], [1]]", "the index 40, but the 40 training examples have the indices 0 to 39"),
        ("a.json", "[[0], [-1], [1]]", "the index -1"),
        ("a.json", "[[0], [1.5], [1]]", "a list of integers for each device"),
        ("a.json", "[[0], [NaN], [1]]", "a list of integers for each device"),
        ("a.json", "[[0], [true], [1]]", "a list of integers for each device"),
        ("a.json", '{"0": {"a": [0]}, "1": [1], "2": [2]}', r"a dict with the keys \['a'\]"),
        ("a.json", "[0, 1, 2]", "a single list of 3 values"),
        ("a.json", "7", "must hold a list of indices"),
        ("a.json", "[" * 10**5, "not a readable file of indices"),
        ("a.csv", "device,index\n0,1", "not a readable file of indices"),
        ("a.npz", "text", "not a readable file of indices"),
        ("a.npy", "text", "not a readable file of indices"),
        ("a.pkl", "cpathlib\nPath\n.", "it needs pathlib.Path"),
        ("a.pt", "", "torch.load"),
    ],
    ids=lambda value: value[:30],
)
def test_mistakes_in_a_file_are_named(name, content, message):
    with pytest.raises(InputError, match=r"there is no file|torch.load"):
        divide(name)
    Path(name).write_bytes(content.encode())
    with pytest.raises(InputError, match=message):
        divide(name)


@pytest.mark.second_tier("integration")
def test_a_resume_accepts_a_moved_file_and_refuses_a_changed_one(capsys):
    parts = np.arange(400).reshape(4, 100)
    write_json(parts.tolist())
    assert call(*FAST, "--partition=indices:a.json", "--checkpoint_every=3", "--output_dir=run") == 0
    assert "partition  indices:a.json: the file lists" in capsys.readouterr().out
    Path("a.json").rename("b.json")
    write_json(parts[::-1].tolist())
    assert call("--resume", "--rounds=9", "--output_dir=run") == 2
    assert "a.json has changed since the run began" in one_line(capsys)
    assert call("--resume", "--rounds=9", "--output_dir=run", "--partition=indices:b.json") == 0
    assert rows(Path("run"))[-1]["round"] == "9"


@pytest.mark.second_tier("integration")
def test_a_growing_sweep_refuses_a_changed_file(capsys):
    parts, flags = np.arange(400).reshape(4, 100), [*FAST, "--partition=indices:a.json", "--output_dir=sweep"]
    write_json(parts.tolist())
    assert sweep(*flags, "--seeds=1") == 0
    write_json(parts[::-1].tolist())
    assert sweep(*flags, "--seeds=2") == 2
    assert "a.json" in capsys.readouterr().err.splitlines()[-1]
