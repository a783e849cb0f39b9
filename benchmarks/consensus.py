"""The table that compares the consensus rules of the paper's distillation.

`taskset -c 0 python benchmarks/consensus.py` times `net.gather` against `net.mix`.
"""

import time
from typing import Any

import jax
import numpy as np
import pandas as pd
from common import final_by_seed, format_against, run_once, write_table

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


def consensus_rules() -> None:
    """Compare the rules with local training in short runs, on validation data."""
    rows = []
    for title, problem in PROBLEMS.items():
        results = run_once(**SHORT | VALIDATION | problem, algorithm=["local", "distillation"], consensus=[*RULES])
        results = pd.concat([results, results.consensus.fillna("local").rename("row")], axis=1)
        scores = final_by_seed(results, "accuracy_mean" if "accuracy_mean" in results else "r2_mean", "row")
        rows.append([title, *(format_against(scores, name, "local") for name in ("local", *RULES))])
    write_table("consensus rules", ["problem", "local training", *(f"`{rule}`" for rule in RULES)], rows)


def time_gathering(**settings: Any) -> dict[str, float]:
    """Return the median CPU microseconds per device and round of two equal rules, from 15 alternating timings."""

    @ddjax.consensus_rule
    def gathered(s: Any, net: Any) -> None:
        theirs, weights = net.gather(net.predict())
        total = weights.sum(1)
        net.train((weights * theirs).sum(1) / total, mask=total > 0)

    key = jax.random.key(0)
    simulations = {
        rule: build(**settings, consensus=rule, host_devices=1).simulation for rule in ("neighbors", "gathered")
    }
    states = {rule: run.advance(key, run.init(key), run.zeros(), 3) for rule, run in simulations.items()}
    seconds: dict[str, list[float]] = {rule: [] for rule in simulations}
    for until in range(6, 51, 3):
        for rule, run in simulations.items():
            start = time.process_time()
            states[rule] = jax.block_until_ready(run.advance(key, *states[rule], until))
            seconds[rule].append((time.process_time() - start) / 3)
    return {rule: round(1e6 * float(np.median(times)) / settings["devices"], 1) for rule, times in seconds.items()}


if __name__ == "__main__":
    for devices in 256, 2560:
        problem = FASHION | {"examples_per_device": 20, "topology": "random_regular:4"}
        print(devices, time_gathering(**problem, devices=devices), flush=True)
