"""Regenerate the tables and figures of docs/results.md.

    python benchmarks/results.py [RESULT …]

Run it in the folder that holds the data files. Sweeps go to `runs/FLAGFILE`, and a finished sweep is only read.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from ddjax.algorithms.dual_distillation import INGREDIENTS
from ddjax.experiments.figures.figure_style import COLORS, STYLES, Axes, Figure, choose_looks, default_style
from ddjax.experiments.sweeps.statistics import confidence_interval, total_traffic_bytes

DOCS, RUNS = Path(__file__).resolve().parents[1] / "docs", Path("runs")
SENDS = {
    "dual_distillation": "logits",
    "distillation": "soft decisions",
    "cmfd": "soft decisions",
    "fedmd": "logits",
    "fml": "a small model",
    "fed_distill": "soft decisions per class",
    "fedproto": "prototypes",
    "fedtgp": "prototypes",
    "fedgh": "prototypes and a last layer",
    "lg_fedavg": "last layers",
    "local": "nothing",
}
LABELS = {
    "dual_distillation": "dual distillation",
    "distillation": "distillation",
    "cmfd": "CMFD",
    "fedmd": "FedMD",
    "dsgd": "D-SGD",
    "choco": "CHOCO-SGD",
    "fedavg": "FedAvg",
}


def run_ddjax(*arguments: object) -> None:
    """Run a command of ddjax, and exit if it fails."""
    command = [sys.executable, "-m", "ddjax", *map(str, arguments)]
    if subprocess.run(command, check=False).returncode not in (0, 3):  # 3 means that some trials diverged
        sys.exit(f"{shlex.join(command[2:])} failed")


def run_sweep(flagfile: str) -> pd.DataFrame:
    """Run what is missing of a sweep; return the evaluations of its finished runs, with their traffic in `MB`."""
    folder = RUNS / flagfile
    if not (folder / "tested.csv").exists():
        run_ddjax("sweep", f"--flagfile={flagfile}", f"--sweep_dir={folder}")
    results = pd.read_parquet(folder / "results.parquet")
    if (results.status != "done").any():
        sys.exit(f"runs of {flagfile} with the selected settings did not finish; see {folder / 'failures.csv'}")
    return results.assign(MB=total_traffic_bytes(results) / 1e6)


def final_by_seed(results: pd.DataFrame, column: str = "accuracy_mean", by: str = "algorithm") -> pd.DataFrame:
    """Return a column after the last round, with a row for each seed and a column for each value of `by`."""
    return results[results["round"] == results.rounds].pivot(index="seed", columns=by, values=column)


def format_against(accuracy: pd.DataFrame, name: object, baseline: object) -> str:
    """Format the mean accuracy of the column `name`, and in brackets its difference from the column `baseline`."""
    if name not in accuracy:
        return "not run"
    mean = f"{accuracy[name].mean():.3f}"
    return mean if name == baseline else f"{mean} ({format_difference(accuracy[name] - accuracy[baseline])})"


def format_difference(differences: pd.Series) -> str:
    """Format paired differences of accuracy in points, with half of their 95 % interval."""
    mean, half = confidence_interval(100 * differences.to_numpy())
    return f"{mean:+z.1f} ± {half:.1f}".replace("-", "−")


def format_megabytes(megabytes: float) -> str:
    """Format a number to two significant digits."""
    return f"{float(f'{megabytes:.2g}'):,g}"


def write_table(name: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Replace the table that follows the comment `<!-- name -->` in the page."""
    table = "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))
    page = DOCS / "results.md"
    text, count = re.subn(rf"(?<=<!-- {name} -->\n\n)(\|.*\n)+", lambda _: table, page.read_text("utf-8"))
    if count != 1:
        sys.exit(f"{page} has no table after <!-- {name} -->")
    page.write_text(text, "utf-8")


def line_style(algorithm: str) -> dict[str, object]:
    """Return the colour and the dashes that an algorithm has in every figure of ddjax."""
    style, color = divmod(choose_looks([(algorithm, "")])[0], len(COLORS))
    return {"color": COLORS[color], "linestyle": STYLES[style]}


def draw_learning_curve(axis: Axes, results: pd.DataFrame, algorithm: str, cost: str) -> None:
    """Draw the accuracy of an algorithm against the column `cost`, with its 95 % interval over seeds."""
    rows = results[(results.algorithm == algorithm) & (results["round"] > 0)]
    mean, half = confidence_interval(rows.pivot(index="seed", columns="round", values="accuracy_mean").to_numpy())
    x, style = rows.groupby("round")[cost].mean(), line_style(algorithm)
    axis.plot(x, mean, label=LABELS[algorithm], **style)
    axis.fill_between(x, mean - half, mean + half, color=style["color"], alpha=0.15, linewidth=0)
    axis.grid(alpha=0.3)


def logits_against_dsgd() -> None:
    """Compare dual distillation with D-SGD and with 1-bit all-reduce."""
    problems = {
        "soft_decisions": "linear, Fashion-MNIST",
        "soft_decisions_a9a": "linear, a9a",
        "soft_decisions_clinc150": "linear, features of CLINC150",
        "soft_decisions_cifar10": "linear, features of CIFAR-10",
        "soft_decisions_1024": "linear, Fashion-MNIST, 1,024 devices",
        "soft_decisions_mlp": "MLPs, Fashion-MNIST",
        "soft_decisions_speech": "MLPs, spoken digits",
    }
    names, rows = ("dsgd", "dual_distillation", "tree_dsgd"), []
    for flagfile, problem in problems.items():
        results = run_sweep(flagfile)
        accuracy, traffic = final_by_seed(results), final_by_seed(results, "MB").mean()
        entries = [f"{format_against(accuracy, n, 'dsgd')}<br>{format_megabytes(traffic[n])} MB" for n in names]
        rows.append([f"{problem}<br>`{flagfile}`", *entries])
    write_table("logits", ["models, data and flag file", "D-SGD", "dual distillation", "1-bit all-reduce"], rows)


def different_architectures() -> None:
    """Compare the algorithms for devices with different architectures, and draw the figure of README."""
    problems = {
        "architectures": "Fashion-MNIST",
        "architectures_clinc150": "CLINC150",
        "architectures_encoders": "CLINC150, two encoders",
    }
    sweeps = {problem: run_sweep(flagfile) for flagfile, problem in problems.items()}
    accuracies = [final_by_seed(results) for results in sweeps.values()]
    rows = [
        [f"`{name}`", sends, *(format_against(accuracy, name, "dual_distillation") for accuracy in accuracies)]
        for name, sends in SENDS.items()
    ]
    write_table("architectures", ["algorithm", "sends", *sweeps], rows)
    with default_style():
        figure = Figure(figsize=(6.4, 3.4), layout="constrained")
        axis = figure.subplots()
        for name in ("dual_distillation", "distillation", "cmfd", "fedmd"):
            draw_learning_curve(axis, sweeps["CLINC150"], name, "MB")
        axis.axhline(accuracies[1].local.mean(), label="local training", linewidth=1, **line_style("local"))
        axis.set(xlim=0, xlabel="MB sent by all devices, with the reference set", ylabel="mean test accuracy")
        axis.set_title("CLINC150, 8 linear models and 8 MLPs, non-IID (α = 0.1)", fontsize="medium")
        figure.legend(loc="outside right center", frameon=False)
        figure.savefig(DOCS / "architectures.png", dpi=150)


def ablation() -> None:
    """Leave out each ingredient of dual distillation."""
    problems = {"ablation_linear": "linear, Fashion-MNIST", "ablation": "MLPs, digits"}
    accuracies = [final_by_seed(run_sweep(flagfile), by="ablate") for flagfile in problems]
    rows = [
        [f"`{name}`" if name else "nothing", *(format_against(accuracy, name, "") for accuracy in accuracies)]
        for name in ("", *INGREDIENTS)
    ]
    write_table("ablation", ["left out", *problems.values()], rows)


def convergence() -> None:
    """Draw the distance of linear devices to the centralized solution."""
    folder = RUNS / "convergence_centralized"
    if not (folder / "summary.json").exists():
        run_ddjax("convergence", "--flagfile=convergence_centralized", f"--output_dir={folder}")
    curves = pd.read_csv(folder / "convergence.csv").assign(algorithm=lambda rows: rows.curve.str.split(",").str[0])
    names = {
        "dual_distillation": "dual distillation (predictions)",
        "distillation": "distillation, tracking (predictions)",
        "dsgd": "D-SGD (parameters)",
    }
    with default_style():
        figure = Figure(figsize=(5.2, 3.2), layout="constrained")
        axis = figure.subplots()
        for name, label in names.items():
            distance = curves[curves.algorithm == name].groupby("round").distance_to_centralized
            axis.plot(distance.apply(lambda seeds: np.exp(np.log(seeds).mean())), label=label, **line_style(name))
        axis.set(yscale="log", xlabel="round", ylabel="relative distance to the\ncentralized solution")
        axis.set_title("Least squares, 16 devices on a ring, non-IID", fontsize="medium")
        axis.grid(alpha=0.3)
        axis.legend(loc="lower left", frameon=False, fontsize="small")
        figure.savefig(DOCS / "convergence.png", dpi=150)


def byzantine_devices() -> None:
    """Compare aggregation rules under a sign-flipping attack."""
    results = run_sweep("liars")
    results["percent"] = (100 * results.liars.str.removeprefix("flip:").astype(float)).round().astype(int)
    accuracies = {rule: final_by_seed(rows, by="percent") for rule, rows in results.groupby("mixing", sort=False)}
    rows = [[f"`{rule}`", *(format_against(one, p, 0) for p in (0, 10, 20, 40))] for rule, one in accuracies.items()]
    write_table("byzantine", ["`--mixing`", "no attack", "10 % Byzantine", "20 %", "40 %"], rows)


def differential_privacy() -> None:
    """Compare algorithms that train with DP-SGD."""
    results = run_sweep("privacy_fashion").fillna({"epsilon": 0})
    accuracies = [final_by_seed(results[results.epsilon == epsilon]) for epsilon in (0, 1)]
    traffic = final_by_seed(results[results.epsilon == 0], "MB").mean()
    rows = [
        [LABELS[name], *(format_against(one, name, "fedavg") for one in accuracies), format_megabytes(traffic[name])]
        for name in ("fedavg", "dsgd", "distillation")
    ]
    write_table("privacy", ["algorithm", "no privacy", "`ε` = 1", "MB"], rows)


def simulated_time() -> None:
    """Draw accuracy against simulated time, on two kinds of network."""
    results = run_sweep("simulated_time")
    with default_style():
        figure = Figure(figsize=(7.4, 3.0), layout="constrained")
        axes = figure.subplots(1, 2, sharey=True)
        for axis, (clock, title) in zip(axes, {"phones": "mobile links", "lan": "LAN"}.items(), strict=True):
            for name in ("distillation", "dsgd", "choco", "fedavg"):
                draw_learning_curve(axis, results, name, f"seconds_{clock}")
            axis.set(xscale="log", xlabel="simulated seconds")
            axis.set_title(f"Fashion-MNIST, {title}", fontsize="medium")
        axes[0].set_ylabel("mean test accuracy")
        figure.legend(*axes[0].get_legend_handles_labels(), loc="outside right center", frameon=False)
        figure.savefig(DOCS / "time_fashion.png", dpi=150)


def tutorial() -> None:
    """Draw the figure of the federated tutorial, with the flag file on that page."""
    flags = re.findall(r"^--\S+$", (DOCS / "federated_tutorial.md").read_text("utf-8"), re.MULTILINE)
    folders = [RUNS / "fedavg", RUNS / "scaffold"]
    for folder in folders:
        if not (folder / "summary.json").exists():
            run_ddjax("train", *flags, f"--algorithm={folder.name}", f"--output_dir={folder}")
    run_ddjax("plots", DOCS / "tutorial.png", *folders)


RESULTS = {
    function.__name__: function
    for function in (
        *(logits_against_dsgd, different_architectures, ablation, convergence),
        *(byzantine_devices, differential_privacy, simulated_time, tutorial),
    )
}

if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - RESULTS.keys():
        print(f"unknown result {min(unknown)!r}; the results are {', '.join(RESULTS)}", file=sys.stderr)
        sys.exit(2)
    for result in sys.argv[1:] or RESULTS:
        RESULTS[result]()
