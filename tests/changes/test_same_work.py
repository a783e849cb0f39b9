"""Stored work continues if the code computes the same, on whichever node, and is refused if it does not."""

import dataclasses
import io
import json
import shutil
from functools import partial

import jax
import numpy as np
import optax
import pandas as pd
import pytest
from flax import linen as nn
from flax import nnx

import ddjax
from ddjax.backend.retries import TransientError
from ddjax.experiments import build
from ddjax.reports.read import read_results
from ddjax.storage.changes import traces
from ddjax.storage.changes.traces import trace_users_code
from ddjax.sweeps import store, tables, worker
from ddjax.sweeps.cells import Stopped

pytestmark = pytest.mark.usefixtures("sketched")

X = np.random.default_rng(0).normal(size=(60, 4)).astype(np.float32)
SMALL = {"dataset": (X, (X[:, 0] > 0).astype(int)), "algorithm": "local", "models": "linear", "devices": 2, "rounds": 2}
sweep = partial(ddjax.sweep, **SMALL, verbose=False)
train = partial(ddjax.train, **SMALL, eval_every=2, verbose=False)


@pytest.fixture
def flags(monkeypatch):
    """Values that, like absl's flags, hang on a library's module, where no walk through bytecode finds them."""
    values = dict.fromkeys(("init", "training", "evaluation", "loss", "metric", "optimizer", "schedule", "filter"), 1.0)
    monkeypatch.setattr(json, "flags", values, raising=False)
    return values


def loss(logits, y):
    return json.flags["loss"] * optax.softmax_cross_entropy_with_integer_labels(logits, y)


class Net(nn.Module):
    @nn.compact
    def __call__(self, x, train):
        x = nn.Conv(2, (2,), kernel_init=nn.initializers.normal(json.flags["init"]))(x[..., None])
        x = nn.BatchNorm(not train)(x).mean(1)
        return json.flags["training" if train else "evaluation"] * nn.Dropout(0.1)(x, not train)


def fail_if_trained(row):
    pytest.fail("a finished run was trained again")


@pytest.mark.second_tier("integration")
def test_each_value_changes_the_fingerprint_of_its_object_and_the_execution_changes_none(flags):
    objects = {
        "models": Net,
        "loss": loss,
        "frozen": lambda path, variable: path[-1] == ("scale" if json.flags["filter"] == 1 else "kernel"),
        "metrics": {"size": lambda logits, y: json.flags["metric"] * logits[:, 0]},
        "optimizer": lambda rate: optax.adam(rate, eps=json.flags["optimizer"]),
        "learning_rate_schedule": lambda step: 0.1 * (step < 9000 * json.flags["schedule"]),
    }

    def trace(**settings):
        return trace_users_code(build(**SMALL | objects | settings))["objects"]

    before = trace()
    assert all(fingerprint.is_complete for fingerprint in before.values())
    assert trace(algorithm="dsgd", devices=3, convolution="products", seed=1) == before
    changes = [
        (("init", "loss", "filter"), {"model Net", "function loss", "function filter", "optimizer optax"}),
        (("training", "metric", "optimizer"), {"model Net", "function size", "optimizer optax"}),
        (("evaluation", "schedule"), {"model Net", "schedule optax_schedule"}),
    ]
    for names, labels in changes:
        flags.update(dict.fromkeys(names, 2.0))
        after = trace()
        assert {label for label in after if after[label] != before[label]} == labels
        before = after


@pytest.mark.second_tier("integration")
def test_another_flag_is_refused_until_it_is_confirmed_and_reports_keep_it_apart(tmp_path, flags, monkeypatch):
    calls = []
    trace = traces.fingerprint_function
    monkeypatch.setattr(traces, "fingerprint_function", lambda *args, **more: calls.append(1) or trace(*args, **more))
    repeat = partial(sweep, loss=loss, seeds=3, output_dir=tmp_path / "sweep")
    first = repeat()
    assert len(calls) == 3  # for the fixed size, a minibatch and the test set, but not for each seed
    train(loss=loss, output_dir=tmp_path / "run")
    flags["loss"] = 2.0
    with pytest.raises(ddjax.InputError, match=r"computes something else.*DDJAX_UNCHANGED"):
        train(loss=loss, output_dir=tmp_path / "run", resume=True)
    with pytest.raises(ddjax.InputError, match="computes something else") as refusal:
        repeat()
    assert len(read_results([first, sweep(loss=loss)]).cells) == 4
    monkeypatch.setenv("DDJAX_UNCHANGED", str(refusal.value).rpartition("=")[2])
    with pytest.warns(UserWarning, match="counts as unchanged"):
        assert repeat().equals(first)
    flags["loss"] = 3.0
    with pytest.raises(ddjax.InputError, match="computes something else"):
        repeat()


@pytest.mark.second_tier("integration")
def test_an_included_file_may_gain_a_comment_unless_it_has_code_that_is_not_traced(tmp_path):
    file = tmp_path / "mine.py"
    source = "from flax import nnx\ndef net(rngs): return nnx.Sequential(nnx.relu, nnx.Linear(4, 2, rngs=rngs))\n"
    settings = {"include": [str(file)], "models": "net"}
    tuning = {"select": "accuracy_mean@validation", "validation_examples": 12, "learning_rate": [0.1, 0.2]}
    repeat = partial(sweep, **settings, **tuning, output_dir=tmp_path / "sweep")
    resume = partial(train, **settings, output_dir=tmp_path / "run", checkpoint_every=2, resume=True)
    file.write_text(source, "utf-8")
    names = repeat()["cell"]
    tested = (tmp_path / "sweep/tested.csv").read_text("utf-8")
    predicted = resume().predict(X)
    file.write_text(f"# a comment\n{source}", "utf-8")
    assert repeat(callbacks=[fail_if_trained])["cell"].equals(names)
    assert (tmp_path / "sweep/tested.csv").read_text("utf-8") == tested
    assert ddjax.load_run(tmp_path / "run", include=[str(file)]).predict(X).equals(predicted)
    assert resume(rounds=4).summary["rounds"] == 4
    graph = "import dataclasses as d; from ddjax.networks import TOPOLOGIES as t; t.add(d.replace(t['ring'], name='o'))"
    for edited, culprit in ((source.replace("relu", "tanh"), "model net"), (source + graph, "included file")):
        file.write_text(edited, "utf-8")
        for call in (repeat, partial(resume, rounds=6)):
            with pytest.raises(ddjax.InputError, match=f"{culprit}.*DDJAX_UNCHANGED"):
                call()


@dataclasses.dataclass
class Args:
    job_id: int
    scale: float = 1.0


@pytest.mark.second_tier("integration")
def test_tasks_that_start_together_on_different_nodes_agree_on_their_runs(tmp_path, monkeypatch):
    def run_task(args, folder):
        model = nnx.Linear(4, 2, rngs=nnx.Rngs(0))
        model.kernel[...] *= 1 + 2e-7 * args.job_id
        return sweep(
            models=model,
            weights={"kernel": model.kernel[...], "bias": model.bias[...]},
            loss=lambda logits, y: optax.softmax_cross_entropy_with_integer_labels(args.scale * logits, y),
            learning_rate=[(1e-5, 9.999999999999999e-06)[args.job_id], 0.1],
            shard=f"{args.job_id}/2",
            output_dir=tmp_path / folder,
        )

    def create_after_first_task(self, *arguments):
        shutil.copytree(tmp_path / "first", self.path)
        create(self, *arguments)

    run_task(Args(0), "first")
    create = store.Store.create
    with monkeypatch.context() as patch:
        patch.setattr(store.Store, "create", create_after_first_task)
        names = run_task(Args(1), "both")["cell"]
        with pytest.raises(ddjax.InputError, match="since another task began"):
            run_task(Args(1, scale=2.0), "refused")
    assert names.nunique() == 2
    assert not read_results([tmp_path / "both"]).warnings
    assert run_task(Args(1), "first")["cell"].equals(names)


@pytest.mark.second_tier("integration")
def test_quadratics_and_frozen_values_may_be_rounded_otherwise(tmp_path, monkeypatch):
    def resume(rounds, factor):
        model = nnx.Linear(10, 1, rngs=nnx.Rngs(0))
        model.kernel[...] *= factor
        settings = {"dataset": "quadratic", "models": model, "frozen": "kernel", "checkpoint_every": 2}
        return train(**settings, rounds=rounds, output_dir=tmp_path, resume=True)

    resume(2, 1)
    solve = np.linalg.solve
    monkeypatch.setattr(np.linalg, "solve", lambda a, b: solve(a, b) * (1 + 1e-15))
    assert resume(4, 1 + 2e-7).summary["rounds"] == 4
    with pytest.raises(ddjax.InputError, match="cannot resume"):
        resume(6, 1.01)


@pytest.mark.second_tier("integration")
def test_runs_stay_finished_with_other_line_ends_and_without_their_models(tmp_path):
    repeat = partial(sweep, output_dir=tmp_path, model_megabytes=1)
    first = repeat()
    (run,) = tmp_path.glob("cells/*")
    shutil.rmtree(run / "models")
    for end in ("\n", "\r\n"):
        for file in (*run.iterdir(), tmp_path / "sweep.json"):
            file.write_text(file.read_text("utf-8"), newline=end, encoding="utf-8")
        assert repeat(callbacks=[fail_if_trained]).equals(first)
    with pytest.raises(ddjax.InputError, match="has been deleted"):
        ddjax.load_run(run).predict(X)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_programs_are_dropped_for_memory_maps_and_a_shortage_is_no_failure(tmp_path, monkeypatch):
    monkeypatch.setattr(jax, "clear_caches", lambda: None)  # later tests need them
    monkeypatch.setattr(worker, "count_spare_maps", lambda: 10)
    with pytest.raises(TransientError, match="max_map_count"):
        sweep(devices=[2, 3], output_dir=tmp_path)
    assert not [*tmp_path.glob("failed/*")]
    monkeypatch.setattr(worker, "count_spare_maps", lambda: 10 if worker._accelerators[0].cache else 1000)
    assert sweep(devices=[2, 3], output_dir=tmp_path)["cell"].nunique() == 2


def test_tables_that_are_written_in_parts_are_those_of_pandas_and_yield_to_a_signal(monkeypatch):
    monkeypatch.setattr(tables, "_CHUNK", 2)
    runs = pd.DataFrame({"cell": ["a", "b", "c"], "label": [None, "=1,\n2", 'x"\n'], "seed": [1, None, 2]})
    metrics = pd.DataFrame({"round": [0, 1, 2**60, 0, 0], "loss": [np.nan, 1e-5, 1e16, 0.1 + 0.2, -np.inf]})
    results = tables.Results(runs.convert_dtypes(), metrics, np.array([0, 0, 0, 1, 2]))
    expected = results.runs.loc[results.owners].reset_index(drop=True).join(metrics)
    assert results.to_csv() == tables.frame_to_csv(expected)
    results.write_parquet(file := io.BytesIO())
    pd.testing.assert_frame_equal(pd.read_parquet(file), expected, check_exact=True)
    with pytest.raises(Stopped):
        results.write_csv(file, store._make_poll(lambda: True, 0))


@pytest.mark.second_tier("integration")
def test_a_metric_is_compared_at_the_size_of_each_test_set(tmp_path, flags):
    def top(logits, y):
        return y[jax.numpy.argsort(logits[:, 0])[: int(300 * json.flags["metric"])]].mean()

    x, y = SMALL["dataset"]
    data = x, y, np.tile(x, (10, 1)), np.tile(y, 10)
    repeat = partial(sweep, dataset=data, metrics=[top], eval_examples=[100, 500], output_dir=tmp_path)
    assert repeat().equals(repeat(callbacks=[fail_if_trained]))
    flags["metric"] = 1.5
    with pytest.raises(ddjax.InputError, match="function top, or a value that it reads, has changed"):
        repeat()
