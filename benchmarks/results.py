"""Regenerate the tables of docs/results.md and docs/pretrained.md; `pictures.py` draws their figures.

    python benchmarks/results.py [RESULT …]

Run it in the folder that holds the data files. Sweeps go to `runs/FLAGFILE`, and a finished sweep is only read.
"""

import sys

from asynchrony import asynchronous_server
from common import (
    final_by_seed,
    format_against,
    format_cells,
    format_megabytes,
    run_sweep,
    write_table,
)
from consensus import consensus_rules
from defaults import without_tuning
from encoders import different_encoders
from rivals import rivals
from students import (
    students_on_cnns,
    students_on_resnets,
)
from traffic import equal_traffic, mixed_traffic, proxy_traffic

from ddjax.settings.titles import algorithm_title


def logits_against_dsgd() -> None:
    """Compare dual distillation with D-SGD and with 1-bit all-reduce."""
    problems = {
        "soft_decisions": "linear, Fashion-MNIST",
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


def byzantine_devices() -> None:
    """Compare aggregation rules under a sign-flipping attack."""
    results = run_sweep("liars")
    results["percent"] = (100 * results.byzantine.str.removeprefix("flip:").astype(float)).round().astype(int)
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


RESULTS = {
    function.__name__: function
    for function in (
        *(rivals, logits_against_dsgd, equal_traffic, mixed_traffic, proxy_traffic),
        *(students_on_cnns, students_on_resnets),
        *(without_tuning, different_encoders),
        *(asynchronous_server, consensus_rules),
        *(byzantine_devices, differential_privacy),
    )
}

if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - RESULTS.keys():
        print(f"unknown result {min(unknown)!r}; the results are {', '.join(RESULTS)}", file=sys.stderr)
        sys.exit(2)
    for result in sys.argv[1:] or RESULTS:
        RESULTS[result]()
