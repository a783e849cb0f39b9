"""Parameters belong to their entry: what one algorithm calls `k` or `delta` means nothing to another one."""

import dataclasses
import functools
import json
import pickle
import subprocess
import sys
import types
from functools import partial
from pathlib import Path

import jax
import numpy as np
import pytest
from testlib.commands import call, cells, one_line
from testlib.records import plain_record

import ddjax
from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.experiments import Settings, add_setting, build
from ddjax.mixing import MIXERS, MixerEntry
from ddjax.registry import Parameter
from ddjax.settings.checks import check_settings

SMALL = {"models": "linear", "devices": 4, "rounds": 2, "learning_rate": 0.1}
# On ½ ‖θ − θ*‖², a gradient step of size η multiplies the distance by 1 − η.
study = partial(ddjax.convergence, dataset="quadratic:1:2:1:1", devices=4, rounds=3, learning_rate=0.1, verbose=False)


def first_step(result):
    return 1 - result.curves.query("round == 1")["distance_to_optimum"].to_numpy()


def make_scaled():
    @ddjax.method
    def scaled(s, net, step_size, temperature=2.0, delta=0.5, K=3, mixing=1.0, consensus_step_size=1.0):
        factor = temperature * delta * K * mixing * consensus_step_size
        return {"x": s.x - factor * step_size * net.average(net.grad(s.x))}

    return scaled


@pytest.mark.second_tier("integration")
def test_parameters_may_have_the_names_of_settings_that_the_run_does_not_need():
    grid = [{}, {"temperature": 1.0}, {"delta": 2, "K": 1, "mixing": 0.5}, {"consensus_step_size": "1/N"}]
    result = study(algorithm=make_scaled(), grid=grid)
    np.testing.assert_allclose(first_step(result), [0.3, 0.15, 0.2, 0.075])


def test_settings_keep_a_parameter_apart_from_the_builtin_setting():
    settings = plain_record(algorithm=make_scaled(), temperature=1.0, delta=4)
    for copy in (settings, dataclasses.replace(settings, rounds=1), pickle.loads(pickle.dumps(settings))):
        assert (copy.temperature_, copy.delta_, copy.delta, copy.K) == (1.0, 4, Settings.delta, 3)
        assert [copy.values()[name] for name in ("temperature", "delta", "mixing")] == [1.0, 4.0, 1.0]
    request = Settings(algorithm=make_scaled(), delta=4)
    copies = [dataclasses.replace(request, delta=x) for x in (0.25, 1e-5)]
    assert [plain_record(**copy.list_keywords()).delta_ for copy in copies] == [0.25, 1e-5]
    assert plain_record(**dataclasses.asdict(Settings(algorithm="scaled"))).temperature_ == 2.0
    with pytest.raises(ddjax.InputError, match=r"delta must lie in \(0, 1\]"):
        build(algorithm="fedavg", delta=4)


@pytest.mark.second_tier("integration")
def test_two_methods_give_one_name_two_types_and_two_defaults():
    @ddjax.method
    def repeated(s, net, step_size, k=2):
        x = s.x
        for _ in range(k):
            x = x - step_size * net.average(net.grad(x))
        return {"x": x}

    @ddjax.method
    def damped(s, net, step_size, k=0.5):
        return {"x": s.x - k * step_size * net.average(net.grad(s.x))}

    runs = cells("--algorithm=repeated,damped,dsgd") + cells("--algorithm=repeated,damped,dsgd", "--k=3")
    assert [repr(run.values["k"]) for run in runs] == ["2", "0.5", "None", "3", "3.0", "None"]
    np.testing.assert_allclose(first_step(study(algorithm=[repeated, damped], k=3)), [1 - 0.9**3, 0.3])
    with pytest.raises(ddjax.InputError, match="k takes a value of type int"):
        ddjax.train(algorithm=repeated, k=0.5)


@pytest.mark.second_tier("integration")
def test_a_method_keeps_its_parameters_after_another_one_has_taken_its_name():
    first = make_scaled()

    @ddjax.method
    def scaled(s, net):
        return {}

    assert Settings(algorithm=first, K=1).K == 1
    np.testing.assert_allclose(first_step(study(algorithm=first, K=1)), [0.1])


@pytest.mark.parametrize(
    "function",
    [
        lambda s, net, batch_size=3: {},
        lambda s, net, epsilon=1e-8: {},
        lambda s, net, topology="x": {"x": net.mix(s.x)},
        lambda s, net, l1_penalty=0.1: {"x": net.prox(s.x, 1)},
    ],
)
def test_a_name_that_the_run_needs_too_is_refused_in_that_run_alone(function):
    function.__name__ = "mine"
    method = ddjax.method(function)
    with pytest.raises(ddjax.InputError, match=r"mine has a parameter \w+, but this run needs ddjax's setting"):
        build(algorithm=method)
    assert check_settings(plain_record(algorithm="dsgd", batch_size=5)).batch_size == 5


def test_an_algorithm_and_its_mixer_cannot_give_one_name_two_meanings():
    def mine(population, mixer, k=1.0):
        return ddjax.dsgd(population, mixer)

    parameters = {"k": Parameter("Mine.")}
    ALGORITHMS.add(dataclasses.replace(ALGORITHMS["dsgd"], name="mine", build=mine, parameters=parameters))
    MIXERS.add(MixerEntry("hopping", lambda k=2: ddjax.weighted_average(), parameters=parameters))
    with pytest.raises(ddjax.InputError, match="both have a parameter k"):
        build(algorithm="mine", mixing="hopping")


def test_a_users_setting_leaves_builtin_algorithms_alone():
    before = cells("--algorithm=student_distillation,fedavg")
    add_setting("pull", "far", "Mine.")
    with pytest.raises(ddjax.InputError, match="has a setting 'deadline' of its own; rename yours"):
        add_setting("deadline", 3, "Mine.")
    after = cells("--algorithm=student_distillation,fedavg")
    assert [(run.name, run.values) for run in after] == [(run.name, run.values) for run in before]
    assert (after[0].settings.fit_iterations, after[0].settings.pull) == (20, 0.2)


def test_a_new_parameter_of_a_builtin_algorithm_keeps_the_names_of_runs():
    with ALGORITHMS.lend(dataclasses.replace(ALGORITHMS["student_distillation"], parameters={})):
        (before,) = cells("--algorithm=student_distillation")
    assert "pull" not in before.values
    same, other = cells("--algorithm=student_distillation", "--pull=0.2,0.4")
    assert same.name == before.name != other.name


def test_a_copy_of_an_entry_follows_its_own_function():
    def vary(function):
        return dataclasses.replace(ALGORITHMS["student_distillation"], name="mine", build=function)

    assert plain_record(algorithm=vary(partial(ddjax.student_distillation, pull=0.5))).pull == 0.5
    assert not vary(lambda population, mixer, **options: ddjax.student_distillation(population, mixer)).declared


FILE = """
import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.registry import Parameter

def mine(population, check_every=0.5):
    return ddjax.fedprox(population, proximal_weight=check_every)

ALGORITHMS.add(FEDERATED("mine", mine, parameters={"check_every": Parameter("Strength of the pull.", minimum=0)}))
"""


@pytest.mark.second_tier("integration")
def test_a_declared_parameter_is_a_flag_that_is_checked_stored_and_resumed(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(FILE, "utf-8")
    flags = [f"--{name}={value}" for name, value in SMALL.items()] + ["--local_steps=2", "--eval_every=1"]
    mine = [*flags, "--include=mine.py", "--algorithm=mine", "--output_dir=run"]
    assert call(*mine, "--check_every=-1") == 2
    assert "check_every must be at least 0" in one_line(capsys)
    assert call(*mine, "--check_every=2.5", "--rounds=1", "--checkpoint_every=1") == 0
    assert "check_every 2.5" in capsys.readouterr().out
    assert json.loads(Path("run/config.json").read_text("utf-8"))["flags"]["check_every"] == 2.5
    assert call("--resume", "--output_dir=run", "--include=mine.py", "--rounds=2") == 0
    assert call(*flags, "--algorithm=fedprox", "--proximal_weight=2.5", "--output_dir=twin") == 0
    assert ddjax.load_run("run").summary["loss"] == ddjax.load_run("twin").summary["loss"]


@pytest.mark.second_tier("integration")
def test_a_pure_function_varies_a_parameter_and_not_the_setting_of_its_name():
    run = ddjax.make_run_function(algorithm=make_scaled(), eval_every=2, **SMALL)
    first, second = (run(jax.random.key(0), **values)["loss"][-1] for values in ({"temperature": 4.0}, {"delta": 1.0}))
    assert first == pytest.approx(second) != run(jax.random.key(0))["loss"][-1]


def test_the_settings_of_a_method_follow_from_what_it_calls():
    helpers = types.ModuleType("helpers")
    exec("def gossip(net, x): return net.mix(net.compress(x))", vars(helpers))
    scales = np.ones((32, 650))  # so that the method fails with any other size

    @ddjax.method(dimension=650)
    def indirect(s, net, step_size, on_graph=True):
        x = scales * s.x - step_size * net.grad(s.x)
        return {"x": helpers.gossip(net, x) if on_graph else net.average(x)}

    runs = cells("--algorithm=indirect", "--on_graph=true,false", "--topology=star,complete", "--compressor=sign")
    assert [(run.values["topology"], run.values["compressor"]) for run in runs] == [
        ("star", "sign"),
        (None, None),
        ("complete", "sign"),
    ]
    assert build(algorithm=indirect, models="linear", topology="complete").topology.spectral_gap == pytest.approx(1)


@pytest.mark.second_tier("integration")
def test_tracing_a_method_does_not_start_jax():
    program = """
import jax, ddjax
from ddjax.experiments import Settings
from ddjax.settings.record import Record

@ddjax.method
def mine(s, net, step_size):
    return {"x": net.cond(net.coin(0.5), lambda: net.mix(s.x), lambda: s.x - step_size * net.grad(s.x))}

used = Record(**Settings(algorithm=mine).values()).used
jax.config.update("jax_num_cpu_devices", 3)
print("topology" in used, "compressor" in used, jax.device_count())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=300)
    assert done.stdout.split() == ["True", "False", "3"], done.stderr


def test_an_entry_states_its_cost_for_the_clock():
    def count(**attributes):
        with ALGORITHMS.lend(dataclasses.replace(ALGORITHMS["distillation"], **attributes)):
            return build(algorithm="distillation", reference_batch_size=8, clock="lan", **SMALL).simulation.timing

    timing = count(reference_flops=lambda settings, forward, backward: (forward, 5 * forward))
    np.testing.assert_allclose(timing.digest, 5 * timing.phase, rtol=1e-6)
    assert timing.phase.min() > 0


@pytest.mark.parametrize(
    ("name", "message"),
    [("rate", "must lie in"), ("betas", "needs a default"), ("cost", "rename"), ("rat", "no such argument")],
)
def test_a_wrong_declaration_is_refused_at_once(name, message):
    with pytest.raises(ddjax.InputError, match=message):
        FEDERATED(
            "mine", lambda population, rate=2.0, betas=(0, 1), cost=1: None, parameters={name: Parameter("", 0, 1)}
        )


@pytest.mark.second_tier("integration")
def test_a_parameter_changes_nothing_in_the_commands_of_other_algorithms():
    make_scaled()
    ALGORITHMS.add(FEDERATED("mine", lambda population, autotune=1: None, parameters={"autotune": Parameter("")}))
    assert study(algorithm="dsgd", mixing="tree").runs["step_size"].item() == 0.1
    assert cells("--algorithm=dsgd", "--autotune")[0].settings.autotune is True


def test_in_a_sweep_a_users_setting_reaches_only_the_entries_that_take_it():
    add_setting("decay", 1.0, "Mine.")
    ALGORITHMS.add(FEDERATED("mine", lambda population, a: None, settings={"a": "decay"}))
    runs = cells("--algorithm=student_distillation,mine", "--decay=0.1,0.2")
    assert [run.values["decay"] for run in runs] == [0.9, 0.1, 0.2]
    assert cells("--algorithm=student_distillation", "--decay=0.1")[0].settings.decay == 0.1


def test_a_parameter_has_the_default_of_a_wrapper_and_not_of_the_wrapped_function():
    def shipped(population, pull=0.25): ...

    @functools.wraps(shipped)
    def wrapper(population, *, pull=0.5): ...

    entries = [
        AlgorithmEntry("mine", function, parameters={"pull": Parameter("A number.")}) for function in (shipped, wrapper)
    ]
    assert [entry.declared["pull"].default for entry in entries] == [0.25, 0.5]
