"""Features of different encoders never meet, even if their widths agree."""

import json

import numpy as np
import pytest

import ddjax

TINY = {"algorithm": "local", "devices": 2, "models": "linear", "partition": "iid", "rounds": 1, "verbose": False}


def write_features(name, *encoders, revision="a", raw_bytes=40):
    y = np.arange(100) % 4
    x = np.random.default_rng(0).normal(size=(100, 4 * len(encoders))).astype("float32")
    first, *further = ([encoder, [encoder, revision, [], ""]] for encoder in encoders)
    raw = {"inputs": {"shape": [9], "dtype": "int32", "tokens": 100}, "columns": [], "outputs": 4}
    record = {"model": first[0], "kind": "texts", "scale": 0, "raw": raw, "options": {}, "origin": first[1]}
    record |= {"further": further, "widths": [4] * len(encoders), "raw_bytes": raw_bytes}
    np.savez(name, x_train=x[:80], y_train=y[:80], x_test=x[80:], y_test=y[80:], feature_extractor=json.dumps(record))
    return name


def start_from_weights(first, second):
    ddjax.train(dataset=first, output_dir="run", **TINY | {"algorithm": "fedavg"})
    ddjax.train(dataset=second, weights="run/models/linear.safetensors", **TINY)


MEETINGS = {
    "extra_test": lambda first, second: ddjax.train(dataset=first, extra_test=second, **TINY),
    "reference": lambda first, second: ddjax.train(
        dataset=first, reference_dataset=second, reference_batch_size=8, **TINY | {"algorithm": "distillation"}
    ),
    "predict": lambda first, second: ddjax.train(dataset=first, **TINY).predict(second),
    "weights": start_from_weights,
}


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("meet", MEETINGS.values(), ids=MEETINGS)
def test_only_features_of_one_encoder_meet(meet, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = write_features("part1.npz", "lab/first")
    meet(first, write_features("part2.npz", "lab/first", raw_bytes=50))
    if meet is start_from_weights:
        (tmp_path / "run").rename("other")
    with pytest.raises(ddjax.InputError, match=r"another encoder than .* lab/second instead of lab/first"):
        meet(first, write_features("part2.npz", "lab/second"))


def test_the_refusal_names_another_order_and_another_version(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = ddjax.train(dataset=write_features("ab.npz", "lab/a", "lab/b"), **TINY)
    with pytest.raises(ddjax.InputError, match=r"in another order, lab/b \+ lab/a instead of lab/a \+ lab/b"):
        run.predict(write_features("ba.npz", "lab/b", "lab/a"))
    with pytest.raises(ddjax.InputError, match="another version"):
        run.predict(write_features("new.npz", "lab/a", "lab/b", revision="b"))
