"""Regenerate the tables and figures of docs/results.md.

    python benchmarks/results.py [RESULT …]

Run it in the folder that holds the data files. Sweeps go to `runs/FLAGFILE`, and a finished sweep is only read.
"""

import re
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import pandas as pd

from ddjax.experiments.figures.figure_style import COLORS, STYLES, Figure, choose_looks, default_style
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


def run_sweep(flagfile: str) -> pd.DataFrame:
    """Run what is missing of a sweep; return the evaluations of its finished runs, with their traffic in `MB`."""
    folder = RUNS / flagfile
    if not (folder / "tested.csv").exists():
        command = [sys.executable, "-m", "ddjax", "sweep", f"--flagfile={flagfile}", f"--sweep_dir={folder}"]
        if subprocess.run(command, check=False).returncode not in (0, 3):  # 3 means that some trials diverged
            sys.exit(f"the sweep {flagfile} failed")
    results = pd.read_parquet(folder / "results.parquet")
    if (results.status != "done").any():
        sys.exit(f"runs of {flagfile} with the selected settings did not finish; see {folder / 'failures.csv'}")
    return results.assign(MB=total_traffic_bytes(results) / 1e6)


def final_by_seed(results: pd.DataFrame, column: str) -> pd.DataFrame:
    """Return a column after the last round, with a row for each seed and a column for each algorithm."""
    return results[results["round"] == results.rounds].pivot(index="seed", columns="algorithm", values=column)


def format_difference(differences: pd.Series) -> str:
    """Format paired differences of accuracy in points, with half of their 95 % interval."""
    mean, half = confidence_interval(100 * differences.to_numpy())
    return f"{mean:+.1f} ± {half:.1f}".replace("-", "−")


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


def logits_against_dsgd() -> None:
    """Compare dual distillation with D-SGD and with 1-bit all-reduce."""
    problems = {
        "soft_decisions": "Fashion-MNIST, linear",
        "soft_decisions_a9a": "a9a, linear",
        "soft_decisions_clinc150": "features of CLINC150, linear",
    }
    rows = []
    for flagfile, problem in problems.items():
        results = run_sweep(flagfile)
        accuracy, traffic = final_by_seed(results, "accuracy_mean"), final_by_seed(results, "MB").mean()
        rivals = "dual_distillation", "tree_dsgd"
        differences = [format_difference(accuracy[name] - accuracy.dsgd) for name in rivals]
        megabytes = " / ".join(format_megabytes(traffic[name]) for name in ("dsgd", *rivals))
        rows.append([problem, f"{accuracy.dsgd.mean():.3f}", *differences, megabytes])
    write_table(
        "logits", ["data and models", "D-SGD", "dual distillation", "1-bit all-reduce", "MB of the three"], rows
    )


def different_architectures() -> None:
    """Compare the algorithms for devices with different architectures, and draw accuracy against traffic."""
    problems = {"architectures": "Fashion-MNIST", "architectures_clinc150": "CLINC150"}
    sweeps = {problem: run_sweep(flagfile) for flagfile, problem in problems.items()}
    accuracies = [final_by_seed(results, "accuracy_mean") for results in sweeps.values()]

    def describe(accuracy: pd.DataFrame, name: str) -> str:
        if name not in accuracy:
            return "not run"
        lag = (
            ""
            if name == "dual_distillation"
            else f" ({format_difference(accuracy[name] - accuracy.dual_distillation)})"
        )
        return f"{accuracy[name].mean():.3f}{lag}"

    rows = [[f"`{name}`", sends, *(describe(one, name) for one in accuracies)] for name, sends in SENDS.items()]
    write_table("architectures", ["algorithm", "sends", *sweeps], rows)
    draw_accuracy_against_traffic(sweeps["CLINC150"])


def draw_accuracy_against_traffic(results: pd.DataFrame) -> None:
    """Draw the figure of README."""
    names = {
        "dual_distillation": "dual distillation",
        "distillation": "distillation, tracking",
        "cmfd": "CMFD",
        "fedmd": "FedMD",
    }
    with default_style():
        figure = Figure(figsize=(6.4, 3.4), layout="constrained")
        axis = figure.subplots()
        for name, label in names.items():
            rows = results[(results.algorithm == name) & (results["round"] > 0)]
            mean, half = confidence_interval(
                rows.pivot(index="seed", columns="round", values="accuracy_mean").to_numpy()
            )
            traffic, style = rows.groupby("round").MB.mean(), line_style(name)
            axis.plot(traffic, mean, label=label, **style)
            axis.fill_between(traffic, mean - half, mean + half, color=style["color"], alpha=0.15, linewidth=0)
        alone = final_by_seed(results, "accuracy_mean").local.mean()
        axis.axhline(alone, label="local training", linewidth=1, **line_style("local"))
        axis.set(xlim=0, xlabel="MB sent by all devices, with the reference set", ylabel="mean test accuracy")
        axis.set_title("CLINC150, 8 linear models and 8 MLPs, non-IID (α = 0.1)", fontsize="medium")
        axis.grid(alpha=0.3)
        figure.legend(loc="outside right center", frameon=False)
        figure.savefig(DOCS / "architectures.png", dpi=150)


def convergence() -> None:
    """Draw the distance of linear devices to the centralized solution."""
    folder = RUNS / "convergence_centralized"
    if not (folder / "summary.json").exists():
        command = ["-m", "ddjax", "convergence", "--flagfile=convergence_centralized", f"--output_dir={folder}"]
        subprocess.run([sys.executable, *command], check=True)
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


RESULTS = {function.__name__: function for function in (logits_against_dsgd, different_architectures, convergence)}

if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - RESULTS.keys():
        print(f"unknown result {min(unknown)!r}; the results are {', '.join(RESULTS)}", file=sys.stderr)
        sys.exit(2)
    for result in sys.argv[1:] or RESULTS:
        RESULTS[result]()
