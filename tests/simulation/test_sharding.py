"""The same numbers wherever the devices are: one shard, several, several processes, with padding or without."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pandas as pd
import pytest
from testlib.commands import call, rows
from testlib.released_files import copied, unpacked

from ddjax.learning.batch_axes import pools_examples

ROOT = Path(__file__).parents[2]

# Algorithms with every way of using the device axis, alternately on four and on two shards; 7 devices in groups that
# neither divides. `test_testing.py` has mixers on two shards.
PROGRAM = """
import gc; gc.disable()
import functools, jax, numpy as np, optax, sys
import ddjax
from ddjax.models import build_model
from ddjax.networks import Faulty
from ddjax.simulation import blocks
from jax.sharding import Mesh
from testlib.small import compressor, random_timing, small_problem

problem = small_problem(devices=7, product=sys.argv[1], reference_known=0.5, private_test=0.2)

def population(*groups):
    @functools.cache
    def one(name):
        model = build_model(name, (5,), 3)
        return ddjax.supervised_learner(model, optax.adam(0.01), distillation_weight=2.0)
    return ddjax.Population([ddjax.Group(one(name), size, chunk) for name, size, chunk in groups], batch_size=4)

alike = population(("linear", 7, 2))
algorithms = {
    "distillation": ddjax.distillation(
        population(("linear", 3, None), ("mlp", 2, 1), ("linear", 2, None)), ddjax.weighted_average(),
        reference_batch_size=5, consensus="tracking", parameters_every=5),
    "fedavg": ddjax.fedavg(alike, fraction=0.5),
    "one client": ddjax.scaffold(alike, fraction=0.1),
    "ifca": ddjax.ifca(alike, fraction=0.5),
    "fedbuff": ddjax.fedbuff(alike, concurrency=3, buffer_size=4, compressor=compressor("top_k:0.5")),
    "ad_psgd": ddjax.ad_psgd(alike),
    "async_distillation": ddjax.async_distillation(population(("linear", 4, 1), ("mlp", 3, 1)), reference_batch_size=5),
    "gossip": ddjax.gossip(alike),
    "gradient_tracking": ddjax.gradient_tracking(alike, ddjax.weighted_average()),
    "relaysgd": ddjax.relaysgd(alike),
    "idkd": ddjax.idkd(alike, ddjax.weighted_average(), homogenize_after=2, confidence_threshold=0.4),
}
tree = problem._replace(network=small_problem("path", devices=7, product=sys.argv[1]).network)
devices = jax.devices()
for number, name in enumerate(sys.argv[2:]):
    algorithm, found = algorithms[name], []
    for shards in (1, 2 if number % 2 else 4):
        blocks._MANY = 64 if shards == 1 else 4  # several shards evaluate their devices in blocks
        given = tree if name == "relaysgd" else problem if name == "distillation" else problem._replace(known=None)
        timing = random_timing(given.network, given.network.links().shape)
        if name in ("fedbuff", "ad_psgd", "async_distillation"):
            given, timing = given._replace(timing=timing), None
        if name == "gradient_tracking":
            given = given._replace(network=Faulty(given.network, 0.2, (5.0, 3.0), 0.8))
        simulation = ddjax.Simulation(algorithm, given, mesh=Mesh(devices[:shards], ("devices",)), timing=timing)
        key = jax.random.key(3)
        state, totals = simulation.advance(key, simulation.init(key), simulation.zeros(), 15)
        measures = simulation.measure(state)
        found.append(jax.tree.map(np.asarray, (state, totals, measures)))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-9, atol=1e-9, err_msg=name), *found)
    # Counts are whole numbers and accuracies fractions of them: the same to the bit.
    exact = [(totals.info.messages, measures.score, measures.private_score) for _, totals, measures in found]
    jax.tree.map(np.testing.assert_array_equal, *exact)
print("the same")
"""


def run(arguments, **variables):
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}"} | variables
    return subprocess.Popen(
        [sys.executable, *map(str, arguments)],
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.second_tier("accelerators")
@pytest.mark.parametrize("arguments", [
    ("dense", "distillation", "fedavg", "idkd"),
    ("gather", "gossip", "gradient_tracking", "relaysgd"),
    ("gather", "fedbuff", "ad_psgd", "async_distillation", "one client", "ifca"),
])  # fmt: skip
def test_several_shards_give_the_numbers_of_one(arguments):
    flags = os.environ.get("XLA_FLAGS", "") + " --xla_force_host_platform_device_count=4"
    # In float64, rounding stays far below the tolerance.
    process = run(["-c", PROGRAM, *arguments], XLA_FLAGS=flags, JAX_ENABLE_X64="1")
    out, errors = process.communicate(timeout=600)
    assert out.strip() == "the same", errors


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_stored_tree_of_five_devices_continues_on_two_shards(tmp_path, monkeypatch):
    folder = copied("1189b81d", "train/tree", tmp_path)
    monkeypatch.chdir(tmp_path)
    flags = ["--resume", f"--output_dir={folder}", "--rounds=40", "--host_devices=2"]
    process = run([ROOT / "tests/testlib/undrawn.py", *flags])
    _, errors = process.communicate(timeout=600)
    assert process.returncode == 0, errors
    columns = ["round", "loss", "bytes_sent_total"]
    twin = pd.read_csv(unpacked("1189b81d") / "undisturbed/tree.csv")
    pd.testing.assert_frame_equal(pd.read_csv(folder / "metrics.csv")[columns], twin[columns], rtol=1e-4)


@pytest.fixture
def port():
    """A port for the coordinator, which shares it with this test; nobody else gets it meanwhile."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        held.bind(("localhost", 0))
        number = held.getsockname()[1]
        if sys.platform != "linux":  # there, connections could reach this socket, which does not listen
            held.close()
        yield number


def run_two_processes(command, port, caches):
    """The output of both processes; a test calls this twice, because the second run finds a filled cache."""
    command = [
        ROOT / "tests/testlib/undrawn.py",
        *command,
        f"--coordinator_address=localhost:{port}",
        "--num_processes=2",
    ]
    variables = {"JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0"}
    two = [
        run([*command, f"--process_id={number}"], JAX_COMPILATION_CACHE_DIR=str(cache), **variables)
        for number, cache in enumerate(caches)
    ]
    try:
        outputs = [process.communicate(timeout=300) for process in two]
    finally:
        for process in two:
            process.kill()
    assert [process.returncode for process in two] == [0, 0], outputs
    return outputs


@pytest.mark.second_tier("accelerators")
def test_two_processes_give_the_numbers_of_one(tmp_path, capsys, port):
    """Nine devices on two processes of two shards; process 0 alone writes and speaks."""
    flags = ["--devices=9", "--models=linear", "--rounds=40", "--eval_every=20", "--checkpoint_every=20", "--clock=lan"]
    flags.append("--dataset=synthetic_classification")  # scikit-learn, which digits need, takes long to import
    for name in ("first", "two"):
        command = [*flags, f"--output_dir={tmp_path / name}", "--host_devices=2"]
        outputs = run_two_processes(command, port, [tmp_path / "cache"] * 2)
    assert rows(tmp_path / "first") == rows(tmp_path / "two")
    assert call(*flags, f"--output_dir={tmp_path / 'alone'}") == 0
    assert "distillation on synthetic_classification" in outputs[0][0]
    assert outputs[1][0] == ""
    expected, found = (json.loads((tmp_path / name / "summary.json").read_text("utf-8")) for name in ("alone", "two"))
    for name in ("accuracy_mean", "disagreement", "loss", "distillation_loss", "seconds_lan", "joules_lan"):
        assert found[name] == pytest.approx(expected[name], rel=1e-5)
    assert found["bytes_sent_total"] == expected["bytes_sent_total"]
    capsys.readouterr()
    # One process continues what two have written.
    assert call(*flags, f"--output_dir={tmp_path / 'two'}", "--rounds=60", "--resume") == 0
    assert "resumed    at round 40" in capsys.readouterr().out


@pytest.mark.second_tier("accelerators")
def test_two_processes_autotune_together(tmp_path, port):
    """Only process 0 writes its cache, and neither process waits for the other in vain."""
    flags = ["--algorithm=dsgd", "--devices=4", "--models=linear", "--rounds=2", "--dataset=synthetic_classification"]
    flags += ["--autotune", "--device_chunk=2", "--clock=lan", "--host_devices=1"]
    for name, note in (("first", "1 alternative timed"), ("second", "as timed before")):
        outputs = run_two_processes([*flags, f"--output_dir={tmp_path / name}"], port, [tmp_path / "0", tmp_path / "1"])
        assert note in outputs[0][0]
    assert [path.parent.name for path in tmp_path.glob("*/autotune-*.json")] == ["0"]


EVALUATION = """
import jax, numpy as np, optax, ddjax
from ddjax.extensions.benchmarks.compiled import COLLECTIVES, HloModule
from ddjax.models import build_model
from ddjax.simulation import blocks
from testlib.small import small_problem

jax.config.update("jax_num_cpu_devices", 2)
scan = blocks._scan_leading  # `HloModule` counts a loop of unknown length only once
blocks._scan_leading = lambda function, carry, count, needed: scan(function, carry, count, count)
learner = ddjax.supervised_learner(build_model("mlp", (5,), 3), optax.sgd(0.1))
exchanges = []
for devices in (65, 97):
    algorithm = ddjax.local(ddjax.Population([ddjax.Group(learner, devices, 2)], batch_size=4))
    problem = small_problem(devices=devices)
    simulation = ddjax.Simulation(algorithm, problem)
    operations = HloModule(simulation.lower("measure").compile().as_text()).operations
    exchanges.append(sum(operation.times for operation in operations if operation.kind in COLLECTIVES))
assert exchanges[0] == exchanges[1] > 0, exchanges
state = simulation.init(jax.random.key(0))
decisions = np.asarray(jax.jit(algorithm.predict)(jax.device_get(state), problem.reference))
np.testing.assert_allclose(simulation.measure(state).disagreement, decisions.var(0).sum(-1).mean(), rtol=1e-5)
"""


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_the_shards_of_an_evaluation_do_not_wait_for_each_other_after_each_block_of_devices(launch):
    process = launch([sys.executable, "-c", EVALUATION], cwd=ROOT / "tests")
    _, errors = process.communicate()
    assert process.returncode == 0, errors


POOLED_EVALUATION = """
import jax, numpy as np
from flax import nnx
from ddjax.backend import sharding
from ddjax.experiments import build

class StaticNorm(nnx.Module):
    def __init__(self, rngs):
        self.hidden = nnx.Linear(64, 8, rngs=rngs)
        self.norm = nnx.BatchNorm(8, rngs=rngs)
        self.head = nnx.Linear(8, 10, rngs=rngs)

    def __call__(self, x):
        return self.head(self.norm(self.hidden(x.reshape(len(x), -1)), use_running_average=False))

jax.config.update("jax_num_cpu_devices", 4)
for algorithm in ("fedavg", "dsgd"):
    settings = dict(algorithm=algorithm, models=StaticNorm, devices=4, eval_examples=43, host_devices=4)
    one, four = (build(mesh=sharding.make_device_mesh(jax.devices()[:n]), **settings).simulation for n in (1, 4))
    key = jax.random.key(0)
    state, _ = one.advance(key, one.init(key), one.zeros(), 30)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), one.measure(state), four.measure(state))
"""


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_model_with_the_statistics_of_its_batch_has_one_score_on_any_number_of_shards(launch):
    process = launch([sys.executable, "-c", POOLED_EVALUATION])
    _, errors = process.communicate()
    assert process.returncode == 0, errors


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda x: jax.nn.softmax(x - x.mean(1, keepdims=True)), False),
        (lambda x: jax.lax.map(jax.nn.relu, x, batch_size=8), False),
        (lambda x: jax.jit(lambda x: x - x.mean(0))(x), True),
        (lambda x: jax.nn.softmax(x @ x.T) @ x, True),
    ],
    ids=["layer norm", "micro-batches", "batch norm", "attention across examples"],
)
def test_functions_that_pool_examples_are_recognized(function, expected):
    assert pools_examples(function, np.zeros((5, 3), np.float32)) is expected
