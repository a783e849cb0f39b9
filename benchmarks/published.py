"""Repeat published experiments, and rewrite their tables in docs/published.md.

    python benchmarks/published.py [EXPERIMENT …]

Run it in a folder that holds `a9a` and `a9a.t` from LIBSVM. That page names the source of each published value.
"""

import sys
from collections.abc import Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
from common import RUNS, format_interval, write_table
from published_problems import build_counterexample, draw_relaysgd_quadratics, split_like_pfedme
from sklearn.datasets import load_svmlight_files

import ddjax
from ddjax.data import load_dataset
from ddjax.settings.titles import algorithm_title

SEEDS = 3
FEDAVG = {"algorithm": "fedavg", "devices": 100, "standardize": "pixels", "learning_rate": 0.1}
MLP = FEDAVG | {"dataset": "mnist", "models": "mlp_200_200", "activation": "relu"}


def train(seeds: int = SEEDS, **settings: Any) -> pd.DataFrame:
    """Return the evaluations of all seeds, indexed by the round."""
    runs = (ddjax.train(**settings, seed=seed, reference_dataset="none", verbose=False) for seed in range(seeds))
    return pd.concat(run.metrics.assign(seed=seed) for seed, run in enumerate(runs)).set_index("round")


def report(name: str, head: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table whose last two columns are the published value and that of ddjax, and write it to the page."""
    cells = [[*map(str, row)] for row in rows]
    columns = [*head, "published", "ddjax"]
    print(pd.DataFrame(cells, columns=columns).to_string(index=False), flush=True)
    write_table(name, columns, cells, "published.md")


def relaysgd() -> None:
    """Count the steps to a target on the authors' quadratics, with the step sizes that they found."""
    published = {  # number of devices → step size and steps
        ("relaysgd", "path"): {6: (0.78125, 23), 12: (0.83984375, 38), 24: (0.8984375, 69), 48: (0.83984375, 127)},
        ("gradient_tracking", "ring"): {
            6: (0.3125, 51),
            12: (0.048828125, 211),
            24: (0.01861572266, 558),
            48: (0.004081726074, 2214),
        },
        ("dsgd", "ring"): {
            6: (0.05798339844, 340),
            12: (0.02136230469, 925),
            24: (0.01678466797, 1095),
            48: (0.01373291016, 1336),
        },
        ("relaysgd", "star"): {32: (0.78125, 8)},
        ("gradient_tracking", "star"): {32: (0.01724243164, 295)},
    }

    def least_squares(x: jax.Array, data: tuple) -> jax.Array:
        a, b = data
        return jnp.square(a @ x - b).sum() / 2

    def count_steps(algorithm: str, topology: str, devices: int, rate: float) -> int:
        if topology == "star":
            data = draw_relaysgd_quadratics(devices, heterogeneity=0.1, distance=1)
        else:
            data = draw_relaysgd_quadratics(devices, heterogeneity=0.01, distance=10 if algorithm == "dsgd" else 100)
        study = ddjax.convergence(
            loss=ddjax.DeviceLoss(least_squares, data, start=np.zeros(10), convex=True),
            algorithm=algorithm,
            topology=topology,
            learning_rate=rate if algorithm == "dsgd" else 2 * rate,  # the factor is inferred
            target_error=5e-7,
            rounds=3000,
            verbose=False,
        )
        return int(study.runs.rounds_to_target.item())

    rows = []
    for (algorithm, topology), sizes in published.items():
        counts = [(n, steps, count_steps(algorithm, topology, n, rate)) for n, (rate, steps) in sizes.items()]
        columns = [" / ".join(f"{number:,}" for number in column) for column in zip(*counts, strict=True)]
        rows.append([algorithm_title(algorithm), topology, *columns])
    report("relaysgd", ["algorithm", "graph", "devices"], rows)


def counterexample() -> None:
    """Measure how far from the optimum FedAvg stops with a constant learning rate."""
    published = {1: "7.52e-08", 5: 0.140215, 10: 0.238122, 50: 0.479228, 100: 0.644178}

    def ridge(w: jax.Array, data: tuple) -> jax.Array:
        a, b = data
        return w @ a @ w / 2 - b @ w + 1e-4 * w @ w

    loss = ddjax.DeviceLoss(ridge, build_counterexample(), start=np.zeros(21), convex=True)
    study = ddjax.convergence(
        loss=loss, algorithm="fedavg", local_steps=[*published], learning_rate=0.4, rounds=10_000, verbose=False
    )
    distances = study.curves.groupby("local_steps").distance_to_optimum.last()
    report("counterexample", ["local steps"], [[n, value, f"{distances[n]:.6g}"] for n, value in published.items()])


def logistic_mnist() -> None:
    """Train logistic regression with FedAvg on devices that hold two digits each."""
    mnist = load_dataset("mnist")
    balanced = np.concatenate([np.flatnonzero(mnist.y_train == digit)[:5420] for digit in range(10)])
    results = train(
        **FEDAVG | {"learning_rate": lambda step: 0.1 / jnp.maximum(step // 50, 1)},
        dataset=(mnist.x_train[balanced], mnist.y_train[balanced], mnist.x_test, mnist.y_test),
        models="linear",
        partition="pathological:2",
        participation=0.1,
        local_steps=50,
        batch_size=64,
        weight_decay=0.001,
        rounds=200,
        eval_every=50,
        metrics={"cross_entropy": optax.softmax_cross_entropy_with_integer_labels},
    )
    published = {"accuracy": (0.866, 0.877, 0.885), "cross_entropy": (0.618, 0.550, 0.504)}
    rows = [
        [metric.replace("_", "-"), round, f"{value:.3f}", format_interval(results.loc[round, f"{metric}_mean"], 3)]
        for metric, values in published.items()
        for round, value in zip((50, 100, 200), values, strict=True)
    ]
    report("logistic_mnist", ["on the test set", "round"], rows)


def beer() -> None:
    """Compare the plateaus of four decentralized algorithms on a9a, which is sorted by label."""
    x, y, x_test, y_test = load_svmlight_files(["a9a", "a9a.t"])
    x, x_test = (np.insert(inputs.toarray(), 123, 1, axis=1) / 1.3486 for inputs in (x, x_test))
    shards = np.array_split(np.argsort(y, kind="stable"), 10)
    shift = np.roll(np.eye(10), 1, axis=0)
    RUNS.mkdir(exist_ok=True)
    np.save(RUNS / "ring.npy", np.eye(10) + 0.4564 * (shift + shift.T - 2 * np.eye(10)))
    compression = {"compressor": "unbiased_qsgd:16", "choco_step_size": 0.7}
    rows = []
    for algorithm, value in {"choco": 0.771, "beer": 0.793, "dsgd": 0.773, "exact_diffusion": 0.792}.items():
        results = train(
            dataset={"train": [(x[shard], y[shard] > 0) for shard in shards], "test": (x_test, y_test > 0)},
            algorithm=algorithm,
            topology=f"matrix:{RUNS / 'ring.npy'}",
            models="logistic",
            nonconvex_penalty=0.05,
            batch_size=100,
            learning_rate=0.1,
            rounds=2000,
            eval_every=100,
            **compression if algorithm in ("choco", "beer") else {},
        )
        plateaus = results[results.index >= 1500].groupby("seed").accuracy_average_model.mean()
        rows.append([algorithm_title(algorithm), value, format_interval(plateaus, 3)])
    report("beer", ["algorithm"], rows)


def pfedme() -> None:
    """Compare pFedMe's personalized models with FedAvg."""
    mnist = load_dataset("mnist")
    x = np.concatenate([mnist.x_train, mnist.x_test])
    y = np.concatenate([mnist.y_train, mnist.y_test])
    settings = {"dataset": split_like_pfedme(x, y), "standardize": "none", "models": "linear", "participation": 0.25}
    settings |= {"local_steps": 20, "batch_size": 20, "learning_rate": 0.005, "rounds": 800, "eval_every": 100}
    rows = []
    for title, algorithm, column, published in (
        ("FedAvg", "fedavg", "accuracy_mean", {100: 0.903, 400: 0.925, 800: 0.931}),
        ("pFedMe, personalized", "pfedme:15:5:0.1", "accuracy_private_mean", {100: 0.933, 400: 0.941, 800: 0.945}),
    ):
        accuracy = train(**settings, algorithm=algorithm)[column]
        rows += [[title, round, value, format_interval(accuracy[round], 3)] for round, value in published.items()]
    report("pfedme", ["algorithm", "round"], rows)


def mcmahan() -> None:
    """Count the rounds in which FedAvg reaches a test accuracy of 97 %."""
    target = 0.97 - 1e-7  # accuracies are rounded to float32
    rows = []
    for partition, clients, published in ("iid", 1, 316), ("iid", 10, 87), ("shards", 10, 664):
        results = train(
            **MLP,
            partition=partition,
            participation=clients / 100,
            local_epochs=1,
            batch_size=10,
            rounds=1000,
            eval_every=1,
            callbacks=[lambda metrics: metrics["accuracy_mean"] >= target],
        )
        rounds = results.index[results.accuracy_mean >= target]
        rows.append([f"`{partition}`", clients, published, ", ".join(map(str, rounds))])
    report("mcmahan", ["partition", "clients per round"], rows)


EXPERIMENTS = {
    function.__name__: function for function in (relaysgd, counterexample, logistic_mnist, beer, pfedme, mcmahan)
}

if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - EXPERIMENTS.keys():
        print(f"unknown experiment {min(unknown)!r}; the experiments are {', '.join(EXPERIMENTS)}", file=sys.stderr)
        sys.exit(2)
    for experiment in sys.argv[1:] or EXPERIMENTS:
        EXPERIMENTS[experiment]()
