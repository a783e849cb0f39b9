"""Stored results are reused only while the data and the computation that gave them stay the same."""

import numpy as np
import pandas as pd
import pytest
from flax import linen
from PIL import Image

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.storage.changes.traces import trace_users_code

X = np.random.default_rng(0).normal(size=(80, 4)).astype(np.float32)
SMALL = {"dataset": (X, (X[:, 0] > 0).astype(int)), "models": "linear", "devices": 2, "rounds": 2}

pytestmark = pytest.mark.usefixtures("sketched")


def make_method(path):
    @ddjax.method
    def scaled(s, net, step_size):
        return {"x": net.mix(s.x) - float(path.read_text("utf-8")) * step_size * net.grad(s.x)}

    return scaled


def test_a_round_has_one_fingerprint_for_all_execution_strategies_and_lengths(tmp_path):
    def trace(factor, **settings):
        (tmp_path / "factor").write_text(factor, "utf-8")
        return trace_users_code(build(algorithm=make_method(tmp_path / "factor"), **SMALL | settings))["round"]

    assert trace("1") == trace("1", rounds=50, device_chunk=2, learning_rate=0.3)
    assert trace("1")["fingerprint"] != trace("2")["fingerprint"]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.parametrize("function", ["train", "sweep"])
def test_a_value_that_an_algorithm_reads_from_a_file_is_noticed(tmp_path, function):
    def run(factor):
        (tmp_path / "factor").write_text(factor, "utf-8")
        resume = {"resume": True} if function == "train" else {}
        method = make_method(tmp_path / "factor")
        getattr(ddjax, function)(algorithm=method, output_dir=tmp_path / "out", verbose=False, **SMALL, **resume)

    run("1")
    run("1")
    with pytest.raises(InputError, match="a round computes something else"):
        run("2")


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.parametrize("function", ["train", "sweep"])
def test_a_change_of_the_images_that_a_table_names_is_noticed(tmp_path, function):
    names = [f"{number}.png" for number in range(20)]
    for name, pixels in zip(names, np.random.default_rng(0).integers(0, 99, (20, 4, 4), np.uint8), strict=True):
        Image.fromarray(pixels).save(tmp_path / name)
    pd.DataFrame({"file_name": names, "label": ["a", "b"] * 10}).to_csv(tmp_path / "labels.csv", index=False)
    settings = SMALL | {"dataset": tmp_path / "labels.csv", "algorithm": "local", "output_dir": tmp_path / "out"}
    settings |= {"resume": True} if function == "train" else {}
    for _ in "new", "stored":
        getattr(ddjax, function)(verbose=False, **settings)
    Image.new("L", (4, 4)).save(tmp_path / names[3])
    with pytest.raises(InputError, match=r"the examples of .*labels\.csv have changed"):
        getattr(ddjax, function)(verbose=False, **settings)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_loaded_run_predicts_only_with_the_computation_that_was_scored(tmp_path):
    def make_model(offset, rate):
        class Shifted(linen.Module):
            @linen.compact
            def __call__(self, x, train=False):
                return linen.Dense(2)(linen.Dropout(rate, deterministic=not train)(x - offset))

        return Shifted()

    run = ddjax.train(
        **SMALL | {"models": make_model(0.0, 0.1)}, algorithm="fedavg", output_dir=tmp_path, verbose=False
    )
    other_dropout = ddjax.load_run(tmp_path, models=make_model(0.0, 0.5))
    pd.testing.assert_frame_equal(other_dropout.predict(X), run.predict(X))
    changed = ddjax.load_run(tmp_path, models=make_model(5.0, 0.1))
    assert changed.variables().keys() == {"params"}
    with pytest.raises(InputError, match="not those that were scored"):
        changed.predict(X)


@pytest.mark.second_tier("integration")
def test_a_report_refuses_two_results_of_one_run(tmp_path):
    private = {"algorithm": "fedavg", "epsilon": 1, "learning_rate": 5.0, "eval_every": 1, "rounds": 12}
    folders = [tmp_path / "first", tmp_path / "second"]
    for folder in folders:  # their noise is secret
        ddjax.train(**SMALL | private, output_dir=folder, verbose=False)
    with pytest.raises(InputError, match="given 2 times with the same settings but different results"):
        ddjax.report(folders)
    assert len(ddjax.report(folders[0], folders[0]).table()) == 1
