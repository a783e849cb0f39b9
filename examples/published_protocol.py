"""Compare the recipe of NTK-DFL (ICML 2025) with D-SGD and DFedAvgM, in the kind of table and figure of its paper."""

import math
import sys
from pathlib import Path

from absl import app, flags, logging

import ddjax

DEVICES = flags.DEFINE_integer("devices", 24, "Number of devices, each with 20 examples.")
NEIGHBORS = flags.DEFINE_integer("neighbors", 5, "Neighbours of a device, which are drawn anew in each round.")
ROUNDS = flags.DEFINE_integer("rounds", 15, "Communication rounds of each run.")
SEEDS = flags.DEFINE_integer("seeds", 3, "Number of seeds.")
TARGET = flags.DEFINE_float("target", 0.85, "Accuracy that the average model is to reach.")
OUTPUT_DIR = flags.DEFINE_string("output_dir", "runs/published_protocol", "Folder for the results.")
RECIPE = Path(__file__).parents[1] / "docs/recipes/ntk_dfl.py"


def main(argv: list[str]) -> None:
    """Tune the learning rates on validation data, test the best ones, print the tables, and save the figure."""
    if len(argv) > 1:
        raise flags.Error(f"unexpected argument {argv[1]!r}; write flags as --name=value")
    results = ddjax.sweep(
        include=RECIPE,
        grid=[
            {"algorithm": "ntk_dfl", "learning_rate": [0.03, 0.1, 0.3, 1]},
            {"algorithm": "dsgd", "learning_rate": [0.03, 0.1, 0.3, 1], "local_epochs": 1, "label": "D-SGD"},
            {"algorithm": "dfedavgm", "learning_rate": [0.01, 0.03, 0.1, 0.3], "local_epochs": 20, "label": "DFedAvgM"},
        ],
        select="accuracy_average_model@validation",
        select_megabytes=math.inf,  # select the most accurate rate, whatever its traffic
        validation_examples=300,
        trial_seeds=1,
        dataset="digits",
        reference_dataset="none",
        dirichlet_alpha=0.1,
        examples_per_device=20,
        batch_size=10,
        models="mlp_16",
        topology=f"fresh_random_regular:{NEIGHBORS.value}",
        devices=DEVICES.value,
        rounds=ROUNDS.value,
        eval_every=1,
        seeds=SEEDS.value,
        output_dir=OUTPUT_DIR.value,
    )
    report = ddjax.report(results, target=f"accuracy_average_model:{TARGET.value}", spread="ci")
    for metric in "accuracy_average_model", "rounds", "bytes":
        print(report.markdown(metric=metric))
    figure = ddjax.plot(results, x="round", y="accuracy_average_model")
    figure.savefig(Path(OUTPUT_DIR.value, "figure.png"), dpi=200)
    print(figure.caption)


if __name__ == "__main__":
    logging.set_verbosity(logging.WARNING)  # hides the INFO logs of other libraries
    try:
        app.run(main, flags_parser=flags.FLAGS)
    except (flags.Error, ddjax.InputError) as error:
        print(error, file=sys.stderr)
        sys.exit(2)
