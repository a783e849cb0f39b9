"""The tables that compare the consensus rules of the paper's distillation."""

from typing import Any

import pandas as pd
from common import final_by_seed, format_against, run_once, write_table
from distillation import CNNS, write_small_cifar10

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


def tracking_on_cnns() -> None:
    """Compare the two tracking rules on CNNs with BatchNorm and augmentation, on validation data."""
    write_small_cifar10()
    settings = SHORT | CNNS | VALIDATION | {"devices": 6, "rounds": 1000, "learning_rate_schedule": "cosine:100"}
    scores = final_by_seed(pd.concat(run_once(**settings, consensus=rule) for rule in RULES[1:]), by="consensus")
    row = [format_against(scores, rule, "tracking") for rule in RULES[1:]]
    write_table("tracking on cnns", [f"`{rule}`" for rule in RULES[1:]], [row])
