"""What a run holds, computes and exchanges on one chip and on four; this needs a process with four host devices.

Host devices stand in for the chips. The programs have the strategies of a platform, but are compiled for the CPU.
"""

import dataclasses
import re
import warnings
from typing import NamedTuple
from unittest import mock

import jax
import numpy as np

from ddjax.backend import sharding
from ddjax.backend.exchange import put_rows, take_rows
from ddjax.backend.hardware import HARDWARE
from ddjax.backend.plan import ExecutionPlan
from ddjax.experiments import build
from ddjax.extensions.benchmarks.compiled import COLLECTIVES, HloModule, array_bytes
from testlib.hardware import ROWS
from testlib.scaling_cases import parse_case

CHIPS = 4
DEVICES = 70  # which the chips do not divide
ROUNDS = 3
MODEL_BYTES = 8 * 257 * 8  # of a linear model
JOB = {"dataset": "synthetic_classification:8:256", "partition": "iid", "examples_per_device": 12, "batch_size": 4}
JOB |= {"reference_size": 128, "eval_examples": 30, "learning_rate": 0.01, "rounds": ROUNDS, "precision": "float64"}


class Costs(NamedTuple):
    """The costs of one chip in one round. A loop of unknown length counts once, and both sides of a branch count."""

    held: int  # bytes of the state between two calls
    operations: float  # arithmetic operations, as XLA counts them
    collectives: list[int]  # bytes that each collective returns
    messages: float  # bytes that all simulated devices and the server send
    results: dict[str, np.ndarray]  # the state and the totals after the last round


class BranchingProgram(HloModule):
    def _trips(self, loop):
        return super()._trips(loop) if "known_trip_count" in loop[4] else 1

    def _walk(self, computation, times):
        yield from super()._walk(computation, times)
        for line in self._computations[computation]:
            names = re.findall(r"%([\w.\-]+)", line[4]) if line[3] == "conditional" else ()
            for branch in self._computations.keys() & names:
                yield from self._walk(branch, times)


def list_collectives(compiled, whole_program=False):
    operations = BranchingProgram(compiled.as_text(), whole_program).operations
    return [array_bytes(each.result) for each in operations if each.kind in COLLECTIVES for _ in range(each.times)]


def start_chips():
    warnings.simplefilter("ignore")
    jax.config.update("jax_num_cpu_devices", CHIPS)
    jax.config.update("jax_enable_x64", True)  # so that rounding hides no difference
    jax.config.update("jax_disable_most_optimizations", True)
    ExecutionPlan.choose_mixing_strategy = lambda *arguments: (
        "gather"
    )  # the operations of `dense` would hide all others


def simulate(case, chips):
    settings = JOB | parse_case(case, DEVICES) | {"host_devices": chips}
    return build(mesh=sharding.make_device_mesh(jax.devices()[:chips]), **settings).simulation


def follow_row(name):
    """Use the thresholds of a kind of hardware, but no blocks of rounds, whose operations would count twice."""
    return mock.patch.dict(HARDWARE, cpu=dataclasses.replace(ROWS[name], block=1))


def measure_rounds(case, platform):
    """Return the `Costs` on one chip and on four."""
    key = jax.random.key(0)
    with follow_row(platform):
        simulations = [simulate(case, chips) for chips in (1, CHIPS)]
        start = jax.device_get(simulations[0].init(key))
        return [_measure(simulation, key, jax.tree.map(np.array, start)) for simulation in simulations]


def _measure(simulation, key, state):
    compiled = simulation.lower().compile()
    state, totals = simulation.advance(key, state, simulation.zeros(), ROUNDS)
    held = sum(leaf.addressable_shards[0].data.nbytes for leaf in jax.tree.leaves(state))
    state, totals = jax.device_get((state, totals))
    sent = jax.tree.map(lambda counts, size: (counts * size).sum(), totals.info.messages, simulation.message_bytes)
    messages = sum(jax.tree.leaves(sent)) / ROUNDS
    results = {jax.tree_util.keystr(path): leaf for path, leaf in jax.tree.leaves_with_path((state, totals))}
    return Costs(held, compiled.cost_analysis()["flops"], list_collectives(compiled), messages, results)


def measure_evaluation(case):
    """Return the collectives of an evaluation on four GPUs, and its operations on one GPU and on four."""
    with follow_row("gpu"):
        programs = [simulate(case, chips).lower("measure").compile() for chips in (1, CHIPS)]
    return list_collectives(programs[1], whole_program=True), *(each.cost_analysis()["flops"] for each in programs)


def move_rows(x, taken, put):
    """Copy the rows `taken` of `x` to the rows `put`, on four chips."""
    with jax.set_mesh(sharding.make_device_mesh()):
        return np.asarray(jax.jit(lambda x, taken, put: put_rows(x, put, take_rows(x, taken)))(x, taken, put))


def count_cores(case):
    return build(**JOB | parse_case(case, DEVICES)).simulation.mesh.size
