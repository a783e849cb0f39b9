"""A sweep gives its large runs several accelerators, and starts its batches in an order that ends it soon."""

import itertools
import sys

import pytest
from testlib.commands import posix_only

from ddjax.api.terminal.sweep_progress import Pace
from ddjax.sweeps.allocation import Allocation, Layout, Workload, allocate_accelerators, queue_workload
from ddjax.sweeps.schedule import BatchQueue, replay_schedule

CORES, GPUS = Layout(), Layout(are_cores=False)
LAYOUTS = {"cpu": CORES, "gpu": GPUS, "tpu": Layout(are_cores=False, has_subsets=False)}


def over_counts(counts, seeds=1, seconds=1.0):
    return {str(count): Workload(seconds * count, 0.3, count, seeds) for count in counts}


def count_accelerators(workloads, accelerators, platform="gpu"):
    allocations = allocate_accelerators(workloads, accelerators, LAYOUTS[platform])
    return [allocations[name].accelerators for name in workloads]


@pytest.mark.parametrize(("accelerators", "seeds"), [*itertools.product((2, 6, 8, 64), (1, 3))])
def test_a_sweep_over_device_counts_ends_near_an_even_share_of_its_work(accelerators, seeds):
    workloads = over_counts([2**power for power in range(3, 13)], seeds)
    allocations = allocate_accelerators(workloads, accelerators, GPUS)
    programs = [queue_workload(workloads[name], allocations[name], GPUS) for name in workloads]
    even_share = seeds * (2**13 - 2**3) / accelerators
    assert even_share < replay_schedule(programs, accelerators) < 1.3 * even_share
    assert allocate_accelerators(dict(reversed(workloads.items())), accelerators, GPUS) == allocations


@pytest.mark.parametrize(("cores", "seeds"), [*itertools.product((4, 8, 32, 64), (1, 3, 5))])
@pytest.mark.parametrize("seconds", [0.05, 1.0])
def test_no_plan_for_a_cpu_ends_later_than_one_core_per_run(cores, seeds, seconds):
    workloads = over_counts([2**power for power in range(3, 13)], seeds, seconds)
    allocations = allocate_accelerators(workloads, cores, CORES)
    programs = [queue_workload(workloads[name], allocations[name], CORES) for name in workloads]
    single = [queue_workload(workload, Allocation(), CORES) for workload in workloads.values()]
    turns = sum(len(program.cells) * program.seconds for program in programs if program.accelerators > 1)
    assert turns <= replay_schedule(programs, cores) * (1 + 1e-9) <= replay_schedule(single, cores) * (1 + 1e-9)


def test_runs_on_several_cores_take_turns_but_those_on_several_gpus_do_not():
    ends = [
        replay_schedule([BatchQueue("ab", 0, 10, 0, 2, is_cpu), BatchQueue("c", 0, 15)], 8) for is_cpu in (True, False)
    ]
    assert ends == [20, 15]


def test_a_further_core_compiles_a_program_only_for_enough_waiting_work():
    assert replay_schedule([BatchQueue("abcd", 0, 2, 4)], 2) == 4 + 4 * 2
    assert replay_schedule([BatchQueue("abcd", 0, 3, 4)], 2) == 4 + 2 * 3


def test_runs_are_spread_only_if_that_pays():
    assert count_accelerators(over_counts([8, 32, 512]), 2) == [1, 1, 2]
    assert count_accelerators(over_counts([8, 32, 512], seeds=2), 2) == [1, 1, 1]
    assert count_accelerators(over_counts([8, 32, 512], seconds=0.001), 64) == [1, 1, 1]
    assert count_accelerators(over_counts([4], seconds=1000), 64) == [4]
    assert {*count_accelerators(over_counts([8, 256, 512]), 8, "tpu")} <= {1, 8}


def test_a_batch_is_split_before_its_runs_are_spread():
    workloads = {"seeds": Workload(1000, 0.3, 512, runs=4, width=4)}
    chosen = [allocate_accelerators(workloads, count, GPUS)["seeds"] for count in (1, 2, 4, 8)]
    assert chosen == [Allocation(4, 1), Allocation(2, 1), Allocation(1, 1), Allocation(1, 2)]
    assert allocate_accelerators(workloads, 8, CORES)["seeds"] == Allocation(1, 8)


def test_the_longest_runs_start_first_unless_they_would_compile_in_vain():
    short = [BatchQueue("s", 0, 10, 4) for _ in range(2)]
    assert replay_schedule([*short, BatchQueue("ab", 0, 100, 4)], 2) == 4 + 100 + 4 + 10
    assert replay_schedule([BatchQueue("ab", 0, 11, 4), BatchQueue("cd", 0, 10, 4)], 2) == 4 + 2 * 11
    assert replay_schedule([BatchQueue(range(9999), 0, 1), BatchQueue("a", 0, 1)], 8) == 1250


def test_the_time_left_follows_the_schedule():
    pace = Pace({"wide": 10.0, "long": 8.0, "short": 1.0})
    for name, accelerators in (("wide", 2), ("long", 1), ("short", 1)):
        pace.group([name], 0.0, "dsgd", accelerators)
    pace.begin("wide", 0.0)
    pace.follow("wide", 0.0, 0.0)
    pace.follow("wide", 0.5, 5.0)
    assert pace.seconds_left(5.0) == pytest.approx(5 + 8)


# Without compilation and latency, even tiny runs are worth spreading.
ON_SEVERAL_CORES = """
import os, shutil, signal, sys, time, numpy as np, pandas as pd, ddjax
from ddjax.sweeps import allocation, estimates, worker

worker.jax.config.update("jax_disable_most_optimizations", True)
allocation._COMPILING = estimates._ROUND = 0.0
settings = dict(algorithm="dsgd", models="linear", dataset="synthetic_classification", devices=[2, 32], rounds=6)
settings |= dict(eval_every=2, host_devices=8, precision="float64") | eval(sys.argv[1])

class Interrupt(ddjax.Callback):
    sent = []

    def on_evaluation(self, run):
        if run.evaluation.round == 2 and not self.sent:
            self.sent.append(os.kill(os.getpid(), signal.SIGINT))
            time.sleep(3)

def sweep(folder, **changes):
    losses = ddjax.sweep(**settings | changes, output_dir=folder)["loss"]
    return losses, pd.read_csv(f"{folder}/timings.csv")[["runs_at_once", "accelerators"]].to_numpy().tolist()

whole, layout = sweep("whole")
print("layout", layout)
alone, plain = sweep("alone", runs_at_once=1)
assert np.all(np.equal(plain, 1))
np.testing.assert_allclose(whole, alone, rtol=1e-9)
try:
    ddjax.sweep(**settings, output_dir="cut", callbacks=[Interrupt])
except ddjax.TrainingInterrupted:
    shutil.copytree("cut", "moved")
resumed = sweep("cut")
assert resumed[0].equals(whole) and resumed[1] == layout
for number in range(2):
    shards = sweep("shards", shard=f"{number}/2")
assert shards[0].equals(whole) and shards[1] == layout
devices = worker.jax.local_devices()
worker.jax.local_devices = lambda *_, **__: devices[: len(devices) // 2]
np.testing.assert_allclose(sweep("moved")[0], whole, rtol=1e-9)
"""


@pytest.mark.second_tier("integration")
@posix_only
@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "layout"),
    [
        ({}, [[1, 2], [1, 8]]),
        pytest.param(
            {"devices": 1, "rounds": 250, "learning_rate": [0.01, 0.02, 0.03, 0.04], "host_devices": 2},
            [[2, 1]] * 4,
            marks=pytest.mark.second_tier("integration"),
        ),
    ],
    ids=["spread runs", "split batches"],
)
def test_results_do_not_depend_on_interruptions_shards_or_the_size_of_the_node(launch, tmp_path, changes, layout):
    process = launch([sys.executable, "-c", ON_SEVERAL_CORES, repr(changes)], cwd=tmp_path)
    output, errors = process.communicate()
    assert process.returncode == 0, errors
    assert "this changes results by rounding" in output
    assert f"layout {layout}" in output
    assert errors.count("resumed at round") >= 2


FAILING_COLLECTIVES = """
import jax, ddjax, pandas as pd
from ddjax.sweeps import allocation, estimates

allocation._COMPILING = estimates._ROUND = 0.0
advance = ddjax.Simulation.advance

def advance_or_fail(simulation, *arguments):
    if simulation.mesh.size > 1:
        raise jax.errors.JaxRuntimeError("INTERNAL: NCCL operation ncclCommInitRank failed: unhandled cuda error")
    return advance(simulation, *arguments)

ddjax.Simulation.advance = advance_or_fail
settings = dict(algorithm="local", models="linear", dataset="synthetic_classification", devices=8, rounds=6)
ddjax.sweep(**settings, host_devices=2, output_dir="sweep")
print("accelerators", pd.read_csv("sweep/timings.csv")["accelerators"].tolist())
"""


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_run_that_was_spread_for_speed_survives_a_failure_of_its_collectives(launch, tmp_path):
    output, errors = launch([sys.executable, "-c", FAILING_COLLECTIVES], cwd=tmp_path).communicate()
    assert "1 run on 2 cores" in output
    assert "is repeated on one: INTERNAL: NCCL" in errors
    assert "accelerators [1]" in output
