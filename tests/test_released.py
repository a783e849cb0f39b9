"""Programs and commands of released versions work: names, parameters, flags, and the columns of written files."""

import dataclasses
import importlib
import json
import pickle
import pkgutil
import types
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from testlib.manual import ROOT
from testlib.public_surface import COMMANDS, documented, flags, parameters, written

import ddjax
from ddjax.cli import sweep
from ddjax.cli.train import main as train
from ddjax.deprecated import moved, names
from ddjax.deprecated.imports import present_name
from ddjax.experiments.options.fields import builtin_fields
from ddjax.experiments.options.settings import Settings
from ddjax.registry import atomic_registration

pytestmark = pytest.mark.usefixtures("reused_programs")

SURFACES = {
    path.parent.name: json.loads(path.read_text("utf-8"))
    for path in sorted((Path(__file__).parent / "released").glob("*/surface.json"))
}
released = pytest.mark.parametrize("surface", SURFACES.values(), ids=SURFACES)
# What cannot work as in 0.1.
CHANGED = {
    "ddjax.Learner": "`step` is two functions, `gradient` and `update`",
    "ddjax.Mixer": "the order of 0.1 is recognized by its `weights`",
    "ddjax.algorithms.fedmd": "another algorithm, as its warning says",
    "ddjax.fedmd": "another algorithm, as its warning says",
    "ddjax.data.DATASETS": "files are called `csv` and `npz`, not `FILE.csv` and `FILE.npz`",
    "ddjax.networks.Drawn": "a network that draws is a subclass of `Network`",
    "ddjax.tasks.Task": "`divergences` is a function, `divergence`",
}
# Undocumented helpers of the readers of 1987c40 that have no successor; `None` stands for a whole module.
DISSOLVED = {
    "ddjax.data.arrays": "NAMES make_dataset make_unlabeled stored_rate",
    "ddjax.data.columns": "read_columns",
    "ddjax.data.features": "leaks make_inputs",
    "ddjax.data.idx": "is_idx read_new",
    "ddjax.data.images": "decode_images is_image read_new",
    "ddjax.data.json_lines": "open_json",
    "ddjax.data.leaf": "is_leaf",
    "ddjax.data.libsvm": "read_new",
    "ddjax.data.next_tokens": "are_documents from_table read_documents",
    "ddjax.data.npz": "read_new read_unlabeled",
    "ddjax.data.parquet": "from_splits read_new",
    "ddjax.data.record_columns": None,
    "ddjax.data.record_files": None,
    "ddjax.data.record_tables": None,
    "ddjax.data.records": None,
    "ddjax.data.splits": None,
    "ddjax.data.table_files": "devices_note join_devices parse_table",
    "ddjax.data.tables": "load_table read_unlabeled",
}
# Defaults that are written differently, but mean the same: a learning rate of 0 stands for 0.05.
SAME_DEFAULT = {
    ("distillation_weight", "10.0"): builtin_fields(Settings)["distillation_weight"].default_text,
    ("learning_rate", "0.05"): "0.0",
    ("spread", "std"): "",  # of a report's tables; its figures show intervals, as in all releases but 0.8
}


def resolve(name):
    """The value that a program gets by a name; for a module that was a function, the function."""
    value, short = pkgutil.resolve_name(name), name.removeprefix("ddjax.")
    if not (isinstance(value, types.ModuleType) and callable(value)) or short == "convergence":
        return value
    return names.FORMS[short][1](ddjax) if short in names.FORMS else resolve(f"ddjax.{names.NAMES[short]}")


def in_present_names(parameter, value):
    """A parameter in the list of a released commit, such as `numbers=None`, by its present name."""
    functions = (value.__new__, value.__init__) if isinstance(value, type) else (value,)
    new = next(filter(None, (getattr(function, "renamed_parameters", {}) for function in functions)), {})
    name, equals, default = parameter.partition("=")
    return new.get(name, name) + equals + default


def fault(name, before):
    """Why a use of `name` with the parameters `before` fails today; empty if it works."""
    try:
        value = resolve(name)
    except (AttributeError, ImportError) as error:
        return f"{name}: {error}"
    if before is None or (after := parameters(value)) is None:
        return ""
    if not callable(value):
        return f"{name} lacks {lost}" if (lost := set(before) - set(after)) else ""
    before = [in_present_names(each, value) for each in before]
    before, after = (["**" if each.startswith("**") else each for each in side] for side in (before, after))
    if name.endswith("make_problem") and before[-1] == "**":  # its keywords are written out today
        before[-1:] = ["*"]
    position = before.index("*") if "*" in before else len(before)
    others = [] if any(each.startswith("**") for each in after) else before[position + 1 :]
    lost = [each for each in others if each not in after]
    added = [each for each in after if not set("=*") & set(each) and each not in before]
    after = [bare if (bare := each.partition("=")[0]) in before else each for each in after]  # a new default
    if before[:position] != after[:position] or lost or added:
        return f"{name} took {before}, now {after}"
    return ""


def test_public_named_tuples_keep_their_lengths_and_no_new_one_appears():
    """Programs unpack them, so they cannot grow; a new record is a dataclass."""
    values = {name: pkgutil.resolve_name(name) for name in documented(ROOT)}
    classes = {name: value for name, value in values.items() if isinstance(value, type)}
    lengths = {name: len(value._fields) for name, value in classes.items() if hasattr(value, "_fields")}
    assert lengths == json.loads((ROOT / "tests/released/535a9e15/named_tuples.json").read_text("utf-8"))


def example_of_0_1():
    dataset = ddjax.data.load("digits")
    network = ddjax.topology.topology("ring", 32)
    problem = ddjax.make_problem(dataset, network.mixing_matrix)
    model = ddjax.models.model("mlp", problem.x.shape[1:], dataset.outputs)
    learner = ddjax.learner(model, optax.sgd(0.05), distillation_weight=10.0)
    learners = ddjax.Learners([ddjax.Group(learner, 32)], batch_size=16)
    return ddjax.distillation(learners, ddjax.weighted_average(), reference_batch_size=64), problem


@pytest.mark.slow
def test_the_example_of_0_1_gives_its_numbers():
    with pytest.warns(DeprecationWarning, match="is now") as warned:
        algorithm, problem = example_of_0_1()
    _, history = ddjax.run(algorithm, problem, key=jax.random.key(0), rounds=100, eval_every=100)
    # 442a648 printed these numbers; here, programs are optimized less.
    assert [evaluation.bytes.sent[0] for evaluation in history] == [0, 512000]
    assert [evaluation.score.mean() for evaluation in history] == pytest.approx([0.103125, 0.722569], abs=2e-3)
    assert [str(each.message).partition(" is now ")[2] for each in warned] == [
        "ddjax.load_dataset",
        "ddjax.build_topology",
        "'network'",
        "ddjax.build_model",
        "ddjax.supervised_learner",
        "ddjax.Population",
    ]
    assert {each.filename for each in warned} == {__file__}


def test_a_module_that_was_a_function_is_both():
    assert ddjax.algorithms.dsgd.dsgd is ddjax.dsgd
    with pytest.warns(DeprecationWarning, match=r"ddjax\.data\.load is now ddjax\.load_dataset"):
        assert ddjax.data.load("digits").outputs == ddjax.data.load.load_dataset("digits").outputs
    with pytest.raises(AttributeError, match=r"module 'ddjax\.mixing' has no attribute 'bulyan'"):
        ddjax.mixing.bulyan  # noqa: B018


def test_modules_that_moved_have_their_earlier_names():
    for old in moved.MODULES:
        new = present_name(old)
        module, present = (importlib.import_module(f"ddjax.{name}") for name in (old, new))
        members = (
            name for name, value in vars(present).items() if getattr(value, "__module__", "") == present.__name__
        )
        if (name := next(members, None)) is None:  # a package
            continue
        with pytest.warns(DeprecationWarning, match=f"ddjax.{old}.{name} is now ddjax.{new}.{name}") as warned:
            assert getattr(module, name) is getattr(present, name)
        assert warned[0].filename == __file__


@pytest.mark.parametrize("needs_torch", [False, True])
def test_every_name_without_an_underscore_of_1987c40_resolves(needs_torch):
    """Module → the names that it defined or, if it is a package, exported."""
    if needs_torch:
        pytest.importorskip("torch")
    modules = json.loads((Path(__file__).parent / "released/1987c40/names.json").read_text("utf-8"))
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        for name, members in modules.items():
            dissolved = DISSOLVED.get(name, "")
            if dissolved is not None and ("torch" in name) == needs_torch:
                module = importlib.import_module(name)
                assert [member for member in members.split() if not hasattr(module, member)] == dissolved.split(), name


@pytest.mark.parametrize("package", moved.PACKAGES.values())
def test_a_moved_package_keeps_the_earlier_names_of_all_its_modules(package):
    present = importlib.import_module(f"ddjax.{package}")
    for module in pkgutil.iter_modules(present.__path__):
        if "torch" not in module.name and f"experiments.{package}.{module.name}" not in moved.MODULES:
            assert present_name(f"experiments.{package}.{module.name}.Name") == f"{package}.{module.name}.Name"
            assert importlib.import_module(f"ddjax.experiments.{package}.{module.name}")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"ddjax.experiments.{package}.missing")


def test_an_object_that_was_pickled_before_its_package_moved_is_loaded():
    with pytest.deprecated_call(match="is now ddjax.studies.device_loss.DeviceLoss"):
        assert pickle.loads(b"cddjax.experiments.studies.device_loss\nDeviceLoss\n.") is ddjax.DeviceLoss


def test_links_shift_as_in_0d0a73a():
    ring = ddjax.build_topology("ring", 8, product="shift").network
    x = np.arange(16.0).reshape(8, 2)
    np.testing.assert_allclose(ring.shift(jnp.asarray(x)), (np.roll(x, 1, 0) + x + np.roll(x, -1, 0)) / 3, rtol=1e-6)


def test_a_mixer_of_0_1_mixes():
    """The median of what a device and its neighbours hold, as the notes of 0.1 write it."""
    from ddjax.mixing import stacked_bytes
    from ddjax.networks import dense, links

    def mix(key, x, state, mixing_matrix):
        heard = links(dense(mixing_matrix))
        counted = (heard + jnp.eye(len(heard)))[:, :, None] > 0
        shown = jnp.where(counted, x.reshape(1, len(heard), -1), jnp.nan)
        return jnp.nanmedian(shown, axis=1).reshape(x.shape), state, ddjax.Traffic(peer={"value": heard})

    x = np.random.default_rng(0).normal(size=(4, 5, 2)).astype(np.float32)
    ring = ddjax.build_topology("ring", 4).network
    expected = [np.median(x[[n, (n + 1) % 4, (n - 1) % 4]], axis=0) for n in range(4)]
    for matrix in (ring.weights, ring.at_round(jax.random.key(0), 0)):
        mixed, _, sent = mix(None, x, ddjax.MixerState(), matrix)
        np.testing.assert_allclose(mixed, expected, rtol=1e-6)
        assert sent.peer["value"].sum() == 8
    assert stacked_bytes(x) == 40


@pytest.fixture(scope="module")
def small():
    """A problem, its learner and their population."""
    problem = ddjax.make_problem("digits", ddjax.build_topology("ring", 4).network)
    learner = ddjax.supervised_learner(ddjax.build_model("linear", (8, 8), 10), optax.sgd(0.05))
    return problem, learner, ddjax.Population([ddjax.Group(learner, 4)], batch_size=16)


def test_problems_and_mixers_of_0_1(small):
    problem, _, _ = small
    with pytest.deprecated_call(match="'sizes' of Problem is now 'private_counts'"):
        made = ddjax.Problem(*problem[:2], private=3, sizes=4, reference=5, mixing_matrix=6, x_test=7, y_test=8)
    with pytest.deprecated_call():
        assert made[2:8] == made._replace(private=3, mixing_matrix=6)[2:8] == (3, 4, 5, 6, 7, 8)
    with pytest.deprecated_call():
        assert (ddjax.make_problem("digits", mixing_matrix=np.eye(2)).private_counts > 0).tolist() == [True] * 2
    average = ddjax.weighted_average()
    with pytest.deprecated_call(match="takes needs and traits in place of fixed_graph, keeps_mean, running"):
        mixer = ddjax.Mixer(*average[:3], "row", False, True, True)
    assert mixer == ddjax.Mixer(*average[:3], weights="row", needs={"fixed_graph", "running"}, traits={"biased"})
    with pytest.deprecated_call():
        assert not mixer.keeps_mean
    with pytest.deprecated_call():
        assert ddjax.Mixer(*average[:4], "row", False, True, False, True, True).traits == {"biased", "linear"}
    with pytest.deprecated_call():
        assert mixer._replace(running=False, uses_graph=False)[5:7] == ({"fixed_graph"}, {"biased", "central"})


def test_algorithms_of_de43cb1(small):
    """What had fields of its own is in `extras`, and `check` refuses the faults that an algorithm does not stand."""
    with pytest.deprecated_call():
        assert ddjax.algorithms.local.State._fields == ("round", "devices")
    problem, _, population = small
    algorithm = ddjax.dsgd(population, ddjax.weighted_average())
    with pytest.deprecated_call(match="takes extras in place of faultless, shared"):
        fragile = algorithm._replace(faultless="it breaks", shared=("params",))
    with pytest.deprecated_call():
        assert fragile.shared == ("params",)
    with pytest.raises(ddjax.InputError, match="it breaks; leave out the faults"):
        fragile.check(problem._replace(network=ddjax.networks.Faulty(problem.network, message_loss=0.1)))
    with pytest.deprecated_call():
        entry = ddjax.algorithms.AlgorithmEntry("a", ddjax.dsgd, personal=True, untimed="so", mixes="parameters")
    assert (entry.traits, entry.refuses, entry.offers) == ({"personal"}, {"clock": "so"}, "")
    with pytest.deprecated_call():
        assert dataclasses.replace(entry, common=True, personal=True).offers == "parameters"


@pytest.mark.slow
def test_learners_of_0_1(small):
    problem, learner, population = small
    minibatch, device = (problem.x[:16], problem.y[:16], None), learner.init(jax.random.key(0))
    with pytest.deprecated_call():
        stepped, info = learner.step(None, device, minibatch)
    loss = learner.objective(stepped.params, minibatch, None, None)
    assert loss < info.loss == pytest.approx(float(learner.objective(device.params, minibatch, None, None)))
    with pytest.raises(TypeError, match="`gradient` and `update`"):
        learner._replace(step=None)
    with pytest.deprecated_call(match="'learners' of dsgd is now 'population'"):
        ddjax.dsgd(learners=population, mixer=ddjax.weighted_average())


def test_fedmd_says_what_it_meant(small):
    with pytest.warns(FutureWarning, match="in ddjax 0.1, this name meant server_distillation") as warned:
        ddjax.fedmd(small[2], reference_batch_size=8)
    assert warned[0].filename == __file__
    with pytest.raises(TypeError, match="use distillation"):
        ddjax.fedmd(small[2], reference_batch_size=8, mixer=ddjax.server())


def test_registries_of_0_1():
    x = np.array([-1.0, 2.0])
    with atomic_registration(), pytest.deprecated_call():
        np.testing.assert_allclose(ddjax.models.ACTIVATIONS["relu"](x), [0, 2])
        model = ddjax.models.MODELS["linear"]((2,), 3, ddjax.models.ACTIVATIONS["relu"], nnx.Rngs(0))
        assert model(x[None]).shape == (1, 3)
        ddjax.mixers.MIXERS["mine"] = lambda compressor: ddjax.choco(compressor, 0.5)
        assert ddjax.mixing.MIXERS["mine"].settings == {"compressor": "compressor"}
        with pytest.raises(TypeError, match="register it by"):
            ddjax.models.ACTIVATIONS["mine"] = jnp.sin
        assert ddjax.tasks.CLASSIFICATION.divergences["kl"] is ddjax.learning.losses.kl
        assert list(ddjax.tasks.REGRESSION.divergences) == ["squared_euclidean"]
        assert ddjax.schedules.build_schedule("inverse_time:5", 0.1, 100)(5) == pytest.approx(0.05)


@released
def test_names_and_parameters(surface):
    with warnings.catch_warnings(action="ignore"):
        changed = CHANGED if surface is SURFACES["442a648"] else {}
        before = {name: parameters for name, parameters in surface["python"].items() if name not in changed}
        for name in {"ddjax.api.functions.report", "ddjax.reports.collection.Report"} & before.keys():
            before[name] = [text.replace("spread='std'", "spread=''") for text in before[name]]  # see SAME_DEFAULT
        faults = [text for name in before if (text := fault(name, before[name]))]
    assert not faults, "\n".join(faults)


@pytest.fixture(scope="module")
def present_flags():
    scripts = Path(__file__).parent.parent / "scripts"
    return {command: flags(command, scripts) for command in COMMANDS}


@released
def test_flags_and_defaults(surface, present_flags):
    for command, before in surface["flags"].items():
        expected = {name: SAME_DEFAULT.get((name, default), default) for name, default in before.items()}
        assert expected.items() <= present_flags[command].items(), command


@pytest.fixture(scope="module")
def present_files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("present")
    small = ["--devices=4", "--models=linear", "--rounds=2", "--eval_every=1", "--reference_batch_size=8"]
    assert train(["train.py", *small, f"--output_dir={folder / 'run'}"]) == 0
    # `timings.csv` has a column for each setting that varies.
    varied = ["--algorithm=dsgd,fedavg", "--local_epochs=0,1", "--optimizer=sgd,adam", "--learning_rate=0.1,0.01"]
    varied += ["--zip=algorithm,local_epochs,optimizer,learning_rate", "--private_test=0.3", "--seeds=2"]
    assert sweep.main(["sweep.py", *small, *varied, f"--sweep_dir={folder / 'sweep'}"]) == 0
    return {"train.py": written(folder / "run"), "sweep.py": written(folder / "sweep")}


@pytest.mark.slow
@released
def test_files_and_columns(surface, present_files):
    for command, files in surface["files"].items():
        for name, before in files.items():
            assert set(before) <= set(present_files[command][name]), name
