"""What a user holds can be pickled, and so passes between the processes of a pool."""

import copy
import importlib
import inspect
import pickle
import pkgutil
import sys

import cloudpickle
import jax
import numpy as np
import pandas as pd
import pytest
from flax import nnx
from testlib import small

import ddjax
from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.backend.hashing.identity import identify
from ddjax.experiments import Settings

pytestmark = pytest.mark.usefixtures("reused_programs")

SMALL = {"algorithm": "dsgd", "models": "linear", "devices": 4, "rounds": 4, "eval_every": 2, "verbose": False}
X = np.random.default_rng(0).normal(size=(80, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
NAMES = [module.name for module in pkgutil.walk_packages(ddjax.__path__, "ddjax.")]
with_both_picklers = pytest.mark.parametrize("pickler", [pickle, cloudpickle], ids=lambda module: module.__name__)


def send(value, pickler=pickle):
    return pickle.loads(pickler.dumps(value))


def list_modules():
    """Import all modules but those of PyTorch, which is optional."""
    modules = [importlib.import_module(name) for name in NAMES if ".pytorch." not in name]
    return [ddjax, ddjax.convergence, *modules]


def list_subclasses(kind):
    return [found for subclass in kind.__subclasses__() for found in (subclass, *list_subclasses(subclass))]


class Net(nnx.Module):
    def __init__(self, rngs):
        self.layer = nnx.Linear(4, 2, rngs=rngs)

    def __call__(self, x):
        return self.layer(x)


def test_every_module_is_sent_by_its_name():
    """cloudpickle sends the modules that a function names; `pickle` refuses the modules of any library."""
    for module in list_modules():
        assert send(module, cloudpickle) is module


@with_both_picklers
def test_every_public_class_and_function_is_sent_by_its_name(pickler):
    packages = [module for module in list_modules() if hasattr(module, "__path__")]
    members = [getattr(package, name) for package in packages for name in vars(package).get("__all__", ())]
    for member in filter(lambda member: inspect.isclass(member) or inspect.isfunction(member), members):
        assert send(member, pickler) is member


@with_both_picklers
def test_every_exception_keeps_its_message_and_its_attributes(pickler):
    list_modules()
    kinds = {kind for kind in list_subclasses(BaseException) if kind.__module__.startswith("ddjax.")}
    assert {ddjax.InputError, ddjax.DivergedError} < kinds
    for kind in kinds:
        parameters = [*inspect.signature(kind.__init__).parameters.values()][1:]
        error = kind(*(2 for item in parameters if item.kind not in (item.KEYWORD_ONLY, item.VAR_KEYWORD)))
        error.add_note("a note")
        if kind is ddjax.DivergedError:
            error.advise(["momentum"])
        received = send(error, pickler)
        assert (type(received), str(received), vars(received)) == (kind, str(error), vars(error))


@with_both_picklers
def test_methods_and_rules_keep_their_code(pickler):
    factor = 2

    @ddjax.method(state="g")
    def scaled(s, net, step_size, decay=0.5):
        return {"x": net.mix(s.x) - factor * step_size * net.grad(s.x)}

    @ddjax.consensus_rule
    def half_way(s, net, trust=0.5):
        net.train(trust * net.mix(net.predict()))

    for entry in (scaled, half_way, *ALGORITHMS.entries(), *CONSENSUS.entries()):
        received = send(entry, pickler)
        assert (type(received), received.names, received.declared) == (type(entry), entry.names, entry.declared)
    for entry in scaled, half_way:
        assert identify(send(entry, pickler)) == identify(entry)  # so a worker continues a stored run
        assert copy.copy(entry) == copy.deepcopy(entry) == entry


@pytest.fixture(scope="module")
def stored_run(tmp_path_factory):
    return ddjax.train(**SMALL | {"models": Net}, dataset=(X, Y), output_dir=tmp_path_factory.mktemp("run"))


@with_both_picklers
@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_run_predicts_after_it_was_sent(stored_run, is_loaded, pickler):
    run = ddjax.load_run(stored_run.path, models=Net) if is_loaded else stored_run
    layer = run.variables(1)["layer"]
    expected = nnx.softmax(X @ layer["kernel"] + layer["bias"])
    np.testing.assert_allclose(run.models[1](X), expected, atol=1e-6)
    received = send(run, pickler)
    assert received.summary == run.summary
    pd.testing.assert_frame_equal(received.metrics, run.metrics)
    for model in received.models[1], send(run.models[1], pickler):
        np.testing.assert_allclose(model(X), expected, atol=1e-6)


@pytest.mark.second_tier("integration")
def test_sweeps_reports_figures_and_studies_can_be_sent():
    results = ddjax.sweep(**SMALL, dataset=(X, Y), seeds=2)
    report = ddjax.report(results)
    report._repr_html_()  # which fills its caches
    figure = ddjax.plot(results)
    study = ddjax.convergence(algorithm="dsgd", devices=4, rounds=20, learning_rate=0.01, verbose=False)
    for pickler in pickle, cloudpickle:
        assert ddjax.report(send(results, pickler)).markdown() == send(report, pickler).markdown() == report.markdown()
        assert send(figure, pickler).caption == figure.caption
        pd.testing.assert_frame_equal(send(study, pickler).runs, study.runs)


@pytest.mark.second_tier("integration")
def test_the_components_and_the_results_of_a_hand_built_run_can_be_sent():
    """Components hold local functions, which only cloudpickle takes."""
    problem = small.small_problem()
    algorithm = small.make_distillation(small.make_learners())
    options = {"key": jax.random.key(0), "rounds": 2, "eval_every": 2}
    state, history = ddjax.run(algorithm, problem, **options)
    received = ddjax.run(send(algorithm, cloudpickle), send(problem), **options)
    for other_state, other_history in received, send((state, history)):
        small.close(other_state, state, 0)
        np.testing.assert_array_equal(other_history[-1].score, history[-1].score)
        assert other_history[-1].bytes == history[-1].bytes


POOLS = """
import multiprocessing, warnings
import ddjax, joblib, numpy as np
from flax import nnx

SMALL = dict(devices=4, rounds=4, host_devices=1, verbose=False)

class Net(nnx.Module):
    def __init__(self, rngs):
        self.layer = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, x):
        return self.layer(x.reshape(-1, 64))

@ddjax.method
def mine(s, net, step_size):
    return {"x": net.mix(s.x) - step_size * net.grad(s.x)}

def job(algorithm, rate):
    return ddjax.train(**SMALL, models=Net, algorithm=algorithm, learning_rate=rate)

if __name__ == "__main__":
    warnings.simplefilter("error", UserWarning)
    x = ddjax.load_dataset("digits").x_test
    expected = job(mine, 0.1).models[2](x)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        for call in (
            lambda *arguments: pool.apply_async(job, arguments).get(300),
            lambda *arguments: joblib.Parallel(2)([joblib.delayed(job)(*arguments)])[0],
        ):
            np.testing.assert_array_equal(call(mine, 0.1).models[2](x), expected)
            try:
                call(mine, 1e6)
            except ddjax.DivergedError as error:
                print(error)
"""


@pytest.mark.second_tier("integration")
def test_pools_take_a_method_and_return_a_run_or_its_divergence(tmp_path, launch):
    (tmp_path / "pools.py").write_text(POOLS, "utf-8")
    output, errors = launch([sys.executable, "pools.py"], cwd=tmp_path).communicate()
    assert output.count("try a smaller learning rate") == 2, errors


def test_loading_a_model_changes_no_local_class():
    class Local(Net):
        def __call__(self, x):
            return 2 * self.layer(x)

    method = Local.__call__
    send(Settings(models=Local))
    assert Local.__call__ is method
