"""`ddjax.train`: the command as a function, with Python objects as data, models, optimizers and graphs."""

import inspect
import os
import signal
from pathlib import Path

import jax
import networkx as nx
import numpy as np
import optax
import pandas as pd
import pytest
from flax import nnx
from testlib.commands import FAST, call, rows, summary

import ddjax
from ddjax.api.keywords import SweepKeywords, TrainKeywords
from ddjax.api.translation import in_keywords
from ddjax.backend.hashing.identity import identify
from ddjax.cli import predict
from ddjax.models import MODELS

pytestmark = pytest.mark.usefixtures("reused_programs")

SMALL = {"rounds": 6, "eval_every": 3, "devices": 4, "models": "linear", "verbose": False}
X = np.random.default_rng(0).normal(size=(200, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Small(nnx.Module):
    def __init__(self, num_classes, rngs):
        self.norm, self.out = nnx.BatchNorm(4, rngs=rngs), nnx.Linear(4, num_classes, rngs=rngs)

    def __call__(self, x):
        return self.out(self.norm(x))


def numbers(run):
    return run.metrics.drop(columns=["seconds_train", "rounds_per_second"])


@pytest.mark.second_tier("integration")
def test_python_gives_the_numbers_and_the_files_of_the_command(capsys):
    run = ddjax.train(**SMALL, algorithm="dsgd", byzantine="flip:0.25", metrics=["f1_macro", "confusion"])
    assert (os.listdir(), capsys.readouterr().out, run.path) == ([], "", None)
    flags = ["--algorithm=dsgd", "--byzantine=flip:0.25", "--metrics=f1_macro+confusion"]
    assert call(*FAST, *flags, "--output_dir=command") == 0
    stored, images = ddjax.load_run("command"), ddjax.load_dataset("digits").x_test
    pd.testing.assert_frame_equal(numbers(run), numbers(stored), check_exact=True)
    pd.testing.assert_frame_equal(run.predict(images, "each"), stored.predict(images, "each"), check_exact=True)
    assert run.summary.keys() == stored.summary.keys() == summary(Path("command")).keys()
    assert run.summary["f1_macro_mean"] == stored.summary["f1_macro_mean"]
    ddjax.train(
        **SMALL, algorithm="dsgd", byzantine="flip:0.25", metrics="f1_macro+confusion", output_dir=Path("python")
    )
    assert rows(Path("python")) == rows(Path("command"))
    assert sorted(os.listdir("python")) == sorted(os.listdir("command"))


@pytest.mark.second_tier("integration")
def test_a_flax_class_trains_predicts_and_resumes():
    settings = SMALL | {"dataset": (X[:160], Y[:160], X[160:], Y[160:]), "models": Small, "algorithm": "fedavg"}
    whole = ddjax.train(**settings | {"rounds": 12})
    assert (whole.predict(X[160:])["class"] == Y[160:]).mean() == pytest.approx(whole.summary["ensemble_accuracy"])
    assert "Small" not in MODELS
    ddjax.train(**settings, output_dir="run", checkpoint_every=3)
    with pytest.raises(ddjax.InputError, match=r"Python objects \(arrays\) that are missing or have changed"):
        ddjax.train(**settings | {"dataset": (X[:160], 1 - Y[:160], X[160:], Y[160:])}, output_dir="run", resume=True)
    resumed = ddjax.train(**settings | {"rounds": 12}, output_dir="run", resume=True)
    pd.testing.assert_frame_equal(numbers(resumed), numbers(whole), check_exact=True)
    pd.testing.assert_frame_equal(ddjax.load_run("run", models=Small).predict(X), whole.predict(X))
    with pytest.raises(ddjax.InputError, match="models=Small"):
        ddjax.load_run("run").predict(X)


@pytest.mark.second_tier("integration")
def test_a_pytorch_class_and_dataset_predict_as_in_pytorch():
    torch = pytest.importorskip("torch")

    class Net(torch.nn.Sequential):
        def __init__(self):
            super().__init__(torch.nn.Conv2d(3, 2, 3), torch.nn.Flatten(), torch.nn.Linear(2 * 3 * 4, 2))

    images = torch.randn(200, 3, 5, 6, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.TensorDataset(images, torch.from_numpy(Y))
    run = ddjax.train(**SMALL | {"models": Net}, dataset=data, algorithm="fedavg")
    (net := Net()).load_state_dict(run.state_dict())
    np.testing.assert_allclose(run.predict(images)["probability_1"], net(images).softmax(1)[:, 1].detach(), atol=1e-5)


@pytest.mark.second_tier("integration")
def test_a_list_gives_each_device_its_dataset_or_its_model():
    parts = [(X[:50], Y[:50]), (X[50:120], Y[50:120]), (X[120:150], Y[120:150])]
    seen = []

    class Watching(ddjax.Callback):
        def on_start(self, run):
            seen.extend([run.experiment.problem.private_counts.tolist(), run.experiment.settings.models])

    settings = {"algorithm": "local", "reference_dataset": "none", "rounds": 1, "verbose": False}
    data = {"train": parts, "test": (X[150:], Y[150:])}
    run = ddjax.train(**settings, dataset=data, models=[Small, "linear"], callbacks=[Watching()])
    assert seen == [[50, 70, 30], "Small:2+linear:1"]
    assert {"accuracy_mean_Small", "accuracy_mean_linear"} < run.summary.keys()


@pytest.mark.second_tier("integration")
def test_an_optimizer_and_a_graph_equal_their_names():
    named = ddjax.train(**SMALL, algorithm="dsgd", optimizer="adam", learning_rate=0.01, topology="star")
    objects = {"optimizer": optax.adam(0.01), "topology": nx.relabel_nodes(nx.star_graph(3), "abcd".__getitem__)}
    run = ddjax.train(**SMALL | {"devices": None}, algorithm="dsgd", **objects)
    pd.testing.assert_frame_equal(numbers(run), numbers(named), rtol=1e-5)
    assert run.summary["learning_rate"] is None


@pytest.mark.second_tier("integration")
def test_a_callback_logs_every_evaluation_and_can_stop_the_run():
    logged = []
    run = ddjax.train(**SMALL, metrics="f1_macro", callbacks=[lambda metrics: logged.append(metrics) or "a handle"])
    assert [metrics["round"] for metrics in logged] == [0, 3, 6]
    assert {type(value) for metrics in logged for value in metrics.values()} == {int, float}
    assert logged[-1]["f1_macro_mean"] == run.summary["f1_macro_mean"]
    stopped = ddjax.train(**SMALL, callbacks=[lambda metrics: metrics["round"] == 3], output_dir="run")
    assert (stopped.summary["rounds"], stopped.summary["stopped_early"]) == (3, True)
    assert len(ddjax.load_run("run").models) == 4
    with pytest.raises(ZeroDivisionError):
        ddjax.train(**SMALL, callbacks=[lambda metrics: 1 / metrics["round"]])


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_an_interrupt_carries_what_was_done_and_resumes():
    class Interrupting(ddjax.Callback):
        def on_progress(self, run):
            if run.progress.round == 1:
                signal.raise_signal(signal.SIGINT)

    handler = signal.getsignal(signal.SIGINT)
    with pytest.raises(ddjax.TrainingInterrupted, match="interrupted after round 1; resume=True") as raised:
        ddjax.train(**SMALL, callbacks=[Interrupting()], output_dir="run")
    run = raised.value.result
    assert signal.getsignal(signal.SIGINT) is handler
    pd.testing.assert_frame_equal(numbers(run), numbers(ddjax.train(**SMALL | {"rounds": 1})))
    assert len(run.models) == 4
    resumed = ddjax.train(output_dir="run", resume=True, verbose=False)
    pd.testing.assert_frame_equal(numbers(resumed), numbers(ddjax.train(**SMALL)), check_exact=True)


@pytest.mark.second_tier("integration")
def test_the_precision_is_that_of_the_command_during_the_run_only():
    during = []
    record = [lambda metrics: during.append((jax.config.jax_default_matmul_precision, jax.config.jax_enable_x64))]
    before = jax.config.jax_default_matmul_precision
    run = ddjax.train(**SMALL | {"rounds": 0}, precision="float64", callbacks=record)
    assert during == [("highest", True)]
    assert (jax.config.jax_default_matmul_precision, jax.config.jax_enable_x64) == (before, False)
    assert {array.dtype for array in run.models.weights(0).values()} == {np.dtype(float)}


def test_a_run_shows_its_table_and_its_curves(capsys):
    run = ddjax.train(**SMALL | {"verbose": True}, partition="iid", dirichlet_alpha=0.1)
    assert "not used:  dirichlet_alpha\n" in capsys.readouterr().out
    page = run._repr_html_()
    assert f"{run.summary['accuracy_mean']:.4g}" in page
    assert '<img src="data:image/png;base64,' in page
    assert repr(run).startswith("<TrainedRun: distillation on digits, 4 devices, round 6, accuracy 0.")


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"round": 3}, "unknown keyword 'round'; did you mean 'rounds'?"),
        ({"seeds": 3}, "seeds is a keyword of ddjax.sweep only"),
        ({"rounds": "3"}, "rounds takes a value of type int, got '3'"),
        ({"algorithm": ["dsgd", "local"]}, "for a list of values, use ddjax.sweep"),
        ({"algorithm": "local", "compressor": "sign"}, "compressor is not used by local"),
        ({"algorithm": "local", "byzantine": "flip:0.25"}, "byzantine is not used by local"),
        ({"checkpoint_every": 3}, "checkpoint_every needs a folder; set output_dir"),
        ({"topology": nx.path_graph(5)}, "the graph has 5 nodes, but there are 4 devices"),
        ({"models": ["linear"] * 5}, "5 models for 4 devices"),
        ({"optimizer": optax.sgd(0.1), "learning_rate": 0.2}, "has its own learning rate"),
        ({"callbacks": [ddjax.Callback]}, "callbacks takes a list"),
    ],
)
def test_a_mistake_is_named_in_keywords(keywords, message):
    with pytest.raises(ddjax.InputError) as error:
        ddjax.train(**SMALL | keywords)
    assert message in str(error.value)
    assert "--" not in str(error.value)


@pytest.mark.parametrize(
    ("flags", "keywords"),
    [
        ("use --mixing=choco, or --rounds=3.", "use mixing='choco', or rounds=3."),
        ("--compressor=top_k:0.1; --dataset='a b.csv'", "compressor='top_k:0.1'; dataset='a b.csv'"),
        ("--audit needs --private_test (--weights=FILE)", "audit=True needs private_test (weights=FILE)"),
        ("continue with ddjax train --resume --output_dir=a", "continue with ddjax train --resume --output_dir=a"),
        ("the class 'a--rounds' and --unknown", "the class 'a--rounds' and --unknown"),
    ],
)
def test_flags_in_messages_become_keywords(flags, keywords):
    assert in_keywords(flags) == keywords


def test_editors_and_help_know_every_keyword():
    for function, keywords in ((ddjax.train, TrainKeywords), (ddjax.sweep, SweepKeywords)):
        names = inspect.signature(function).parameters.keys() - {"callbacks", "verbose"}
        parameters = {name for entry in ddjax.algorithms.ALGORITHMS.own.values() for name in entry.parameters}
        assert names | parameters | {"output_dir"} == keywords.__optional_keys__
        assert all(f"  {name}: " in function.__doc__ for name in names - {"flagfile", "output_dir"})


def test_the_digest_of_a_model_follows_its_code_and_its_helpers():
    source = "WIDTH = 3\ndef block(): return WIDTH\nclass Net:\n    def forward(self): return [block() for _ in 'a']"

    def digest(text):
        exec(text, namespace := {"__name__": "notebook"})
        return identify(namespace["Net"])

    assert digest(source) == digest(f"# a comment\n{source}\nunrelated = 1")
    assert len({digest(text) for text in (source, source.replace("3", "4"), source.replace("'a'", "'b'"))}) == 3
    assert identify(optax.adam(0.1)) == identify(optax.adam(0.1)) != identify(optax.adam(0.2))


@pytest.mark.second_tier("integration")
def test_the_command_predicts_with_a_run_from_python_into_a_new_file(capsys):
    run = ddjax.train(**SMALL, dataset=(X, Y), output_dir="run")
    np.savez("new.npz", x=X[:5])
    command = ["predict.py", "run", "new.npz", "--output=predictions.csv"]
    assert predict.main(command) == 0
    np.testing.assert_allclose(pd.read_csv("predictions.csv")["probability_1"], run.predict(X[:5])["probability_1"])
    assert predict.main(command) == 2
    assert "exists already" in capsys.readouterr().err


@pytest.mark.parametrize("function", [ddjax.train, ddjax.sweep])
def test_positional_arguments_are_refused_with_an_example(function):
    with pytest.raises(ddjax.InputError, match=rf"only keywords, as in ddjax.{function.__name__}\(dataset=\(x, y\)"):
        function(X, Y)


@pytest.mark.parametrize("name", ["dirichlet", "class_shares", "quantity"])
def test_a_concentration_in_the_partition_points_to_its_setting(name):
    with pytest.raises(ddjax.InputError, match=f"use partition='{name}' dirichlet_alpha=0.1$"):
        ddjax.train(**SMALL, partition=f"{name}:0.1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"algorithm": "dsgd"}, "learning rate"),
        ({"algorithm": "fedprox"}, "learning rate or proximal weight"),
        ({"consensus": "tracking"}, "learning rate or distillation weight"),
        ({}, "learning rate, consensus step size or distillation weight"),
    ],
)
def test_a_diverged_run_advises_only_on_its_own_settings(settings, advice, monkeypatch):
    def diverge(*arguments, **keywords):
        raise ddjax.DivergedError(3, 0)
        yield

    monkeypatch.setattr("ddjax.experiments.construction.experiment.iterate", diverge)
    with pytest.raises(ddjax.DivergedError, match=f"in round 3; try a smaller {advice}$"):
        ddjax.train(**SMALL, **settings)
