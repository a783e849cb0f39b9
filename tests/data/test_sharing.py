"""Privacy, the audit, local test sets and new devices follow what the devices hold, whatever the data's source."""

import json

import numpy as np
import pytest
from testlib.released_files import remove_checksums

import ddjax
from ddjax.backend.offsets import list_rows
from ddjax.data import PARTITIONS, PartitionEntry, load_dataset, prepare_problem

X = np.random.default_rng(0).normal(size=(500, 6)).astype(np.float32)
Y = np.arange(500) % 2
TEST = X[400:], Y[400:]
RING = ddjax.build_topology("ring", 4).network
PARTS = [[*range(20), *range(20 + 60 * n, 80 + 60 * n)] for n in range(5)]


def draw_independently(labels, total, devices, rng, alpha):
    return [rng.choice(len(labels), 40, replace=False) for _ in range(devices)]


@pytest.fixture(params=["file", "user's partition", "built-in partition", "list of datasets", "oversampled pool"])
def sharing(request, tmp_path, monkeypatch):
    """Return a function from the number of holders to a dataset and options with which devices share examples."""
    monkeypatch.setitem(PARTITIONS._added, "independent", PartitionEntry("independent", draw_independently))

    def arrange(holders):
        (tmp_path / "split.json").write_text(json.dumps(PARTS[:holders]), "utf-8")
        pool = {"train": (X[:400], Y[:400]), "test": TEST}
        oversampled = np.append(np.arange(300), np.arange(10).repeat(9))
        dataset, options = {
            "file": (pool, {"partition": f"indices:{tmp_path / 'split.json'}"}),
            "user's partition": (pool, {"partition": "independent"}),
            "built-in partition": (pool, {"partition": "overlapping_iid", "examples_per_device": 40}),
            "list of datasets": (pool | {"train": [(X[p], Y[p]) for p in PARTS[:holders]]}, {"partition": "natural"}),
            "oversampled pool": (pool | {"train": (X[oversampled], Y[oversampled])}, {"partition": "iid"}),
        }[request.param]
        return dataset, options | {"reference_source": "none", "standardize": "none"}

    return arrange


@pytest.mark.parametrize("feature", [{"privacy": "example"}, {"privacy": "client"}, {"audit": True}], ids=str)
def test_a_guarantee_or_an_audit_refuses_shared_examples(sharing, feature):
    dataset, options = sharing(4)
    with pytest.raises(ddjax.InputError, match=r"uses each example once|remove the copies"):
        prepare_problem(dataset, RING, **options, **feature)


@pytest.mark.parametrize(("field", "holders"), [("private_test", 4), ("new_devices", 5)])
def test_no_device_trains_on_what_is_held_out(sharing, field, holders):
    dataset, options = sharing(holders)
    problem = prepare_problem(dataset, RING, **options, **{field: 0.25}).problem
    trained = np.asarray(problem.x)[list_rows(problem.private_indices, problem.private_counts)]
    held_out = np.asarray(getattr(problem, field)[0])
    assert len(held_out) > 10
    assert {row.tobytes() for row in trained}.isdisjoint(row.tobytes() for row in held_out)


def test_client_privacy_accepts_copies_within_a_device():
    rows = [np.append(np.arange(50 * n, 50 * n + 50), [50 * n] * 5) for n in range(4)]
    dataset = {"train": [(X[part], Y[part]) for part in rows], "test": TEST}
    options = {"partition": "natural", "reference_source": "none", "standardize": "none"}
    assert prepare_problem(dataset, RING, **options, privacy="client").problem.private_counts.tolist() == [55] * 4
    with pytest.raises(ddjax.InputError, match="20 of the 220 examples are copies"):
        prepare_problem(dataset, RING, **options, privacy="example")


@pytest.mark.parametrize(("owners", "partition"), [(2, "natural"), (4, "iid")])
def test_client_privacy_refuses_an_owner_on_several_devices(owners, partition):
    dataset = load_dataset({"train": [(X[n:400:owners], Y[n:400:owners]) for n in range(owners)], "test": TEST})
    options = {"partition": partition, "reference_source": "none", "standardize": "none", "privacy": "client"}
    with pytest.raises(ddjax.InputError, match=f"{owners} of the {owners} owners .* --devices={owners} or fewer"):
        prepare_problem(dataset, RING, **options)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.usefixtures("sketched")
@pytest.mark.parametrize("release", ["this one", "0.14"])
def test_work_does_not_continue_with_other_holdings(tmp_path, monkeypatch, release):
    """A release without the digest divided these data differently, because they repeat inputs of the test set."""
    dataset = X[:402], Y[:402], *TEST
    settings = {"algorithm": "fedavg", "models": "linear", "devices": 4, "host_devices": 1, "verbose": False}
    np.savez(tmp_path / "data.npz", **dict(zip(("x_train", "y_train", "x_test", "y_test"), dataset, strict=True)))
    settings |= {"dataset": str(tmp_path / "data.npz"), "eval_every": 2}
    ddjax.train(**settings, rounds=2, checkpoint_every=2, output_dir=tmp_path / "run")
    ddjax.sweep(**settings, rounds=2, output_dir=tmp_path / "sweep")
    if release == "0.14":
        remove_checksums(tmp_path)
        for path in tmp_path.rglob("config.json"):
            config = json.loads(path.read_text("utf-8")) | {"revision": 14}
            del config["data"]["holdings"]
            path.write_text(json.dumps(config), "utf-8")
    else:  # the devices keep their sizes and their label skew
        index_partition = ddjax.data.problem.index_partition
        monkeypatch.setattr(ddjax.data.problem, "index_partition", lambda parts: index_partition(parts[::-1]))
    with pytest.raises(ddjax.InputError, match="cannot resume: its devices would get other examples"):
        ddjax.train(**settings, rounds=4, resume=True, output_dir=tmp_path / "run")
    with pytest.raises(ddjax.InputError, match=r"cannot continue .* its devices would get other examples"):
        ddjax.sweep(**settings, rounds=2, seeds=2, output_dir=tmp_path / "sweep")
