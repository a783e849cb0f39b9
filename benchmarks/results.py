"""Regenerate the tables and figures of docs/results.md, and the figures of README and the tutorials.

    python benchmarks/results.py [RESULT …]

Run it in the folder that holds the data files. Sweeps go to `runs/FLAGFILE`, and a finished sweep is only read.
"""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
from asynchrony import asynchronous_server
from choco_steps import choco_steps
from common import (
    DOCS,
    RUNS,
    final_by_seed,
    format_against,
    format_cells,
    format_megabytes,
    run_ddjax,
    run_sweep,
    write_table,
)
from consensus import consensus_rules, tracking_on_cnns
from defaults import default_weight, without_tuning
from distillation import defaults_on_cnns, different_architectures, without_reference
from rivals import rivals
from scaling import scaling_mixed
from students import (
    own_architectures,
    participation_mixed,
    students_on_cnns,
    students_on_resnets,
    students_on_speech,
    students_varied,
)
from studies import convergence_studies
from text_models import text_models

from ddjax.experiments.figures.figure_style import COLORS, STYLES, Axes, Figure, default_style
from ddjax.experiments.figures.looks import choose_looks
from ddjax.experiments.options.titles import algorithm_title
from ddjax.sweeps.statistics import confidence_interval

# The lines of the tutorial go to the second page, because a figure across both columns cannot stand on the first.
ARTICLE = r"""\documentclass[twocolumn]{article}
\usepackage[margin=0.875in]{geometry}\usepackage{booktabs,graphicx}
\begin{document}\null
RESULTS\null
\end{document}"""


def line_style(algorithm: str) -> dict[str, object]:
    """Return the colour and the dashes that a common algorithm usually has in the figures of ddjax."""
    color = choose_looks([(algorithm, "")])[0].color
    return {"color": COLORS[color], "linestyle": STYLES[color % 4]}


def draw_learning_curve(axis: Axes, results: pd.DataFrame, algorithm: str, cost: str) -> None:
    """Draw the accuracy of an algorithm against the column `cost`, with its 95 % interval over seeds."""
    rows = results[(results.algorithm == algorithm) & (results["round"] > 0)]
    mean, half = confidence_interval(rows.pivot(index="seed", columns="round", values="accuracy_mean").to_numpy())
    x, style = rows.groupby("round")[cost].mean(), line_style(algorithm)
    axis.plot(x, mean, label=algorithm_title(algorithm), **style)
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
        rows.append([f"{problem}<br>`{flagfile}`", *format_cells(run_sweep(flagfile), names, "dsgd")])
    write_table(
        "logits",
        ["models, data and flag file", "D-SGD", "dual distillation", "1-bit all-reduce, 16 steps per message"],
        rows,
    )


def one_bit_logits() -> None:
    """Compare dual distillation that sends one bit per logit with D-SGD, on the same split of the data."""
    clinc150 = "--standardize=whole --examples_per_device=600 --learning_rate=0.1,0.3,1"
    problems = {
        "Fashion-MNIST": ("fashion_mnist", ""),
        "a9a": ("a9a", ""),
        "features of CLINC150": ("clinc150_features.npz", clinc150),
        "features of CIFAR-10": ("cifar10_features.npz", "--learning_rate=0.01,0.03,0.1"),
    }
    rows = []
    for problem, (dataset, flags) in problems.items():
        name = f"sign_{Path(dataset).stem}"
        results = run_sweep("soft_decisions_sign", f"--dataset={dataset}", *flags.split(), name=name)
        rows.append([problem, *format_cells(results, ("dsgd", "dual_distillation"), "dsgd")])
    write_table("one bit", ["data", "D-SGD", "dual distillation, one bit per logit"], rows)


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
        [
            algorithm_title(name),
            *(format_against(one, name, "fedavg") for one in accuracies),
            format_megabytes(traffic[name]),
        ]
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


def readme() -> None:
    """Run the sweep that README shows, and draw its two figures."""
    page = (DOCS.parent / "README.md").read_text("utf-8").replace("\\\n", "")
    for command in re.findall(r"^ddjax ((?:sweep|plots) .*)", page, re.M):
        run_ddjax(*(str(DOCS / f"readme_{word}") if word.endswith(".png") else word for word in shlex.split(command)))


def tutorial() -> None:
    """Run the program of the federated tutorial, and compile its table and figure in a two-column article."""
    program, latex = (
        re.findall(rf"^```{language}\n(.*?)^```", (DOCS / "federated_tutorial.md").read_text("utf-8"), re.M | re.S)[0]
        for language in ("python", "text")
    )
    subprocess.run([sys.executable, "-c", program], check=True)
    Path("article.tex").write_text(
        ARTICLE.replace("RESULTS", latex.replace(r"\input", r"\newpage\null\newpage\input")), "utf-8"
    )
    subprocess.run(["pdflatex", "-interaction=batchmode", "article"], check=True)
    crop = ["-r", "130", "-f", "2", "-l", "2", "-x", "90", "-W", "925", "-y", "100", "-H", "630"]
    subprocess.run(["pdftoppm", "-png", "-singlefile", *crop, "article.pdf", DOCS / "tutorial"], check=True)


def flax_tutorial() -> None:
    """Run the blocks of the Flax tutorial, which print the outputs of that page, and copy its two figures."""
    page = (DOCS / "flax.md").read_text("utf-8")
    program = []
    for block in re.findall(r"^```python\n(.*?)^```", page, re.M | re.S):
        if name := re.match(r"# (\w+\.py)\n", block):
            Path(name[1]).write_text(block, "utf-8")
        else:
            program.append(block)
    subprocess.run([sys.executable, "sweep_devices.py"], check=True)
    shutil.rmtree("runs/fedavg", ignore_errors=True)  # the page trains this run anew
    subprocess.run([sys.executable, "-c", "\n".join(program)], check=True)
    shutil.copy("devices.png", DOCS / "flax_devices.png")
    shutil.copy("runs/fedavg/partition.png", DOCS / "flax_partition.png")


RESULTS = {
    function.__name__: function
    for function in (
        *(rivals, choco_steps, different_architectures, logits_against_dsgd, one_bit_logits, convergence),
        *(scaling_mixed, own_architectures, students_on_cnns, students_on_resnets, students_on_speech, students_varied),
        *(participation_mixed, defaults_on_cnns, without_reference, default_weight, without_tuning),
        *(asynchronous_server, convergence_studies, text_models, consensus_rules, tracking_on_cnns),
        *(byzantine_devices, differential_privacy, simulated_time, readme, tutorial, flax_tutorial),
    )
}

if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - RESULTS.keys():
        print(f"unknown result {min(unknown)!r}; the results are {', '.join(RESULTS)}", file=sys.stderr)
        sys.exit(2)
    for result in sys.argv[1:] or RESULTS:
        RESULTS[result]()
