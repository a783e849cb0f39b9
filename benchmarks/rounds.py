"""Time a round of each variant of FedAvg, alternately with FedAvg itself: `taskset -c 0 python benchmarks/rounds.py`.

In a round, ten devices each take ten steps with an MLP on minibatches of 32 random inputs of the size 784.
"""

import itertools
import statistics
import time
from collections.abc import Iterator
from typing import Any

import jax

from ddjax.experiments import build

JOB = {"dataset": "synthetic_classification:10:784", "partition": "iid", "reference_dataset": "none", "models": "mlp"}
JOB |= {"local_steps": 10, "batch_size": 32, "learning_rate": 0.01, "rounds": 10**6, "eval_examples": 10}
ROUNDS, REPEATS = 10, 7


def time_rounds(**settings: Any) -> Iterator[float]:
    """Yield the CPU seconds per round of one stretch of rounds after another."""
    simulation, key = build(**JOB | settings).simulation, jax.random.key(0)
    totals = simulation.begin(state := simulation.init(key))
    while True:
        start = time.process_time()
        state, totals = jax.block_until_ready(simulation.advance(key, state, totals, int(state.round) + ROUNDS))
        yield (time.process_time() - start) / ROUNDS


def compare(devices: int, examples: int, variants: dict[str, dict[str, Any]]) -> None:
    """Print the median time of a round of each variant, and its ratio to that of the first variant."""
    common = {"devices": devices, "examples_per_device": examples}
    timers = {name: time_rounds(**common, **settings) for name, settings in variants.items()}
    _, *repeats = ({name: next(timer) for name, timer in timers.items()} for _ in range(REPEATS + 1))
    first = next(iter(variants))
    for name in variants:
        seconds = statistics.median(times[name] for times in repeats)
        ratio = statistics.median(times[name] / times[first] for times in repeats)
        print(f"{devices:>6,} devices  {name:<10} {1e3 * seconds:6.1f} ms  {ratio:.2f} times {first}", flush=True)


if __name__ == "__main__":
    sampled = {name: {"algorithm": name, "participation": 0.1} for name in ("fedavg", "qffl", "apfl", "pfedme", "ifca")}
    sampled["DP-FedAvg"] = sampled["fedavg"] | {"client_epsilon": 100.0, "update_clipping_norm": 0.01}
    fedbuff = {"algorithm": "fedbuff", "concurrency": 20, "buffer_size": 10}
    compare(100, 320, sampled | {"fedbuff": fedbuff})
    compare(10_000, 32, {"fedavg": {"algorithm": "fedavg", "participation": 0.001}, "fedbuff": fedbuff})
    students = {"algorithm": "student_distillation", "reference_dataset": "", "reference_size": 256, "local_steps": 4}
    students |= {"models": "linear:75%+mlp_32:12.5%+mlp_32_32:12.5%", "reference_batch_size": 128, "mixing": "server"}
    for devices in (128, 1024):
        compare(devices, 50, {"students": students, "a tenth": students | {"participation": 0.1}})
    for model, devices in ("linear", 256), ("mlp_32", 64), ("mlp", 32):
        paper = {"models": model, "reference_dataset": "", "reference_size": 256, "local_steps": 1, "batch_size": 16}
        compare(devices, 50, {"constant": paper | {"distillation_weight": 3.0}, "limited": paper})
    for algorithm, devices in itertools.product(("fedavg", "tree_dsgd"), (16, 256)):
        common = {"algorithm": algorithm, "models": "mlp_128", "topology": "random_regular:4", "batch_size": 16}
        if algorithm == "fedavg":
            del common["topology"]
        compare(devices, 200, {spec: common | {"compressor": spec} for spec in ("sign", "low_rank:2:3")})
