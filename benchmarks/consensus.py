"""The tables that compare the consensus rules of the paper's distillation.

`taskset -c 0 python benchmarks/consensus.py` times their rounds.
"""

import time
from typing import Any

import jax
import numpy as np
import pandas as pd
from common import final_by_seed, format_against, run_once, write_table
from distillation import CNNS, write_small_cifar10

import ddjax
from ddjax.experiments import build

FASHION = {"dataset": "fashion_mnist", "models": "linear", "examples_per_device": 50}
SHORT = {"devices": 16, "rounds": 400, "eval_every": 10**6, "seeds": 3, "host_devices": 1}
VALIDATION = {"evaluate_on": "validation", "validation_examples": 2000}
HOUSES = {"dataset": "california_housing.csv", "target_column": "median_house_value", "models": "mlp_32"}
PROBLEMS: dict[str, dict[str, Any]] = {
    "Fashion-MNIST, linear models": FASHION | {"local_steps": 2},
    "California housing, MLPs": HOUSES | {"examples_per_device": 50},
}
RULES = "gradient", "tracking", "fresh_tracking"
TIMED: dict[str, dict[str, Any]] = {
    "256 linear models": FASHION | {"devices": 256},
    "16 MLPs": FASHION | {"models": "mlp", "devices": 16},
    "32 MLPs on digits": {"devices": 32},
}


def consensus_rules() -> None:
    """Compare the rules with local training in short runs, on validation data."""
    rows = []
    for title, problem in PROBLEMS.items():
        results = run_once(**SHORT | VALIDATION | problem, algorithm=["local", "distillation"], consensus=[*RULES])
        results = pd.concat([results, results.consensus.fillna("local").rename("row")], axis=1)
        scores = final_by_seed(results, "accuracy_mean" if "accuracy_mean" in results else "r2_mean", "row")
        rows.append([title, *(format_against(scores, name, "local") for name in ("local", *RULES))])
    write_table("consensus rules", ["problem", "local training", *(f"`{rule}`" for rule in RULES)], rows)


def tracking_on_cnns() -> None:
    """Compare the two tracking rules on CNNs with BatchNorm and augmentation, on validation data."""
    write_small_cifar10()
    settings = SHORT | CNNS | VALIDATION | {"devices": 6, "rounds": 1000, "learning_rate_schedule": "cosine:100"}
    scores = final_by_seed(pd.concat(run_once(**settings, consensus=rule) for rule in RULES[1:]), by="consensus")
    row = [format_against(scores, rule, "tracking") for rule in RULES[1:]]
    write_table("tracking on cnns", [f"`{rule}`" for rule in RULES[1:]], [row])


def time_rounds(settings: dict[str, Any]) -> dict[str, float]:
    """Return the median CPU microseconds per device and round of each rule, from 15 alternating timings."""

    @ddjax.consensus_rule(state=lambda uniform: {"z": uniform})
    def uniform_start(s: Any, net: Any, consensus_step_size: jax.Array) -> dict[str, jax.Array]:
        return {"z": net.mix(s.z) + consensus_step_size * (net.train(s.z) - s.z)}

    key = jax.random.key(0)
    rules = "uniform_start", "gradient", "fresh_tracking"
    simulations = {rule: build(**settings, consensus=rule, host_devices=1).simulation for rule in rules}
    states = {rule: run.advance(key, run.init(key), run.zeros(), 40) for rule, run in simulations.items()}
    seconds: dict[str, list[float]] = {rule: [] for rule in rules}
    for until in range(50, 200, 10):
        for rule, run in simulations.items():
            start = time.process_time()
            states[rule] = jax.block_until_ready(run.advance(key, *states[rule], until))
            seconds[rule].append((time.process_time() - start) / 10)
    return {rule: round(1e6 * np.median(times) / settings["devices"]) for rule, times in seconds.items()}


if __name__ == "__main__":
    for title, settings in TIMED.items():
        print(title, time_rounds(settings), flush=True)
