"""Find settings whose rounds cost more per device with more devices or with more cores.

    python benchmarks/devices_and_cores.py ["dsgd topology=torus" …]

By default, it scans all cases of `tests/testlib/scaling_cases.py`. It needs Linux, and `fashion_mnist.npz` in the
current folder. The times are microseconds per device and round, as medians of alternating measurements. Four host
devices share one core, so work that each of them repeats shows as a factor of 4.
"""

import argparse
import multiprocessing
import os
import statistics
import sys
import time
import warnings
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.settings.record import Record

sys.path.append(str(Path(__file__).parents[1] / "tests"))

JOB = {"dataset": "fashion_mnist.npz", "examples_per_device": 50, "reference_size": 256, "eval_examples": 100}
JOB |= {"learning_rate": 0.01, "rounds": 10_000}
REPEATS = 3
SECONDS = 0.3  # of one measurement
PATIENCE = 600  # seconds for building a run or for one measurement


class Setup(NamedTuple):
    """One column of the output. With one core, it has CPU times, and otherwise wall-clock times."""

    devices: int
    host_devices: int
    cores: int
    checkout: str = ""


SETUPS = {"few": Setup(48, 1, 1), "many": Setup(480, 1, 1), "shards": Setup(480, 4, 1), "cores": Setup(480, 2, 2)}
RATIOS = [("many", "few"), ("shards", "many"), ("cores", "many"), ("many", "before")]


def time_rounds(case: str, setup: Setup) -> Iterator[float]:
    """Yield the microseconds per device and round of one stretch of rounds after another."""
    import jax
    from testlib.scaling_cases import parse_case

    from ddjax.experiments import build

    settings = JOB | parse_case(case, setup.devices)
    is_default = setup.host_devices == setup.cores  # a run may then use fewer cores
    simulation = build(**settings, host_devices=0 if is_default else setup.host_devices).simulation
    clock = time.process_time if setup.cores == 1 else time.perf_counter
    key = jax.random.key(0)
    state, totals = simulation.advance(key, simulation.init(key), simulation.zeros(), 0)
    rounds = 1
    while True:
        start = clock()
        state, totals = jax.block_until_ready(simulation.advance(key, state, totals, int(state.round) + rounds))
        seconds = (clock() - start) / rounds
        rounds = max(1, min(100, round(SECONDS / seconds)))
        yield 1e6 * seconds / settings["devices"]


def serve(setup: Setup, connection: Connection) -> None:
    """Answer each case with one measurement; each setup has a process, because idle host devices cost time."""
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: setup.cores])
    os.environ |= {"JAX_PLATFORMS": "cpu", "OPENBLAS_NUM_THREADS": "1"}
    if setup.checkout:
        sys.path.insert(0, setup.checkout)
    warnings.simplefilter("ignore")
    from ddjax.backend.memo import Memo, share_results
    from ddjax.experiments.construction.execution import configure_jax

    configure_jax(Record(host_devices=setup.host_devices))
    timers: dict[str, Iterator[float]] = {}
    with share_results(Memo(1e9)):
        for case in iter(connection.recv, None):
            timers = {case: timers.get(case) or time_rounds(case, setup)}
            try:
                connection.send(next(timers[case]))
            except Exception as error:
                connection.send(f"{type(error).__name__}: {error}")


def measure(case: str, workers: dict[str, Any]) -> str:
    """Return the times of a case and their ratios, or the error with which it failed."""
    times: dict[str, list[float]] = {name: [] for name in workers}
    for _ in range(1 + REPEATS):
        for name, connection in workers.items():
            connection.send(case)
            if not connection.poll(PATIENCE):
                sys.exit(f"{case} took more than {PATIENCE} seconds")
            answer = connection.recv()
            if isinstance(answer, str):
                return f"{name}: {answer}"
            times[name].append(answer)
    medians = {name: statistics.median(values[1:]) for name, values in times.items()}
    ratios = [f"{a}/{b} {medians[a] / medians[b]:5.2f}" for a, b in RATIOS if a in medians and b in medians]
    return "  ".join([*(f"{name} {value:7.1f}" for name, value in medians.items()), *ratios])


def main() -> None:
    """Print a line for each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*")
    parser.add_argument("--skip", action="append", default=[], choices=SETUPS, help="leave out this column")
    parser.add_argument("--before", metavar="CHECKOUT", help="also time 480 devices on one core with this ddjax")
    arguments = parser.parse_args()
    setups = {name: setup for name, setup in SETUPS.items() if name not in arguments.skip}
    if arguments.before:
        setups["before"] = SETUPS["many"]._replace(checkout=arguments.before)
    if not arguments.cases:
        from testlib.scaling_cases import list_cases

        arguments.cases = list_cases()
    context = multiprocessing.get_context("spawn")
    workers = {}
    for name, setup in setups.items():
        workers[name], theirs = context.Pipe()
        context.Process(target=serve, args=(setup, theirs), daemon=True).start()
        theirs.close()
    for case in arguments.cases:
        print(f"{case:56} {measure(case, workers)}", flush=True)
    for connection in workers.values():
        connection.send(None)


if __name__ == "__main__":
    main()
