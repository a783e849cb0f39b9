"""Compare distillation with D-SGD and local training as the number of devices grows.

Each device has a linear model and 50 examples, so more devices hold more data in total.
"""

import sys
from pathlib import Path

import numpy as np
from absl import app, flags, logging

import ddjax

DATASET = flags.DEFINE_string("dataset", "", "Name or path of a dataset, such as mnist; by default, generated data.")
DEVICES = flags.DEFINE_list("devices", ["4", "16", "64", "256"], "Numbers of devices.")
ROUNDS = flags.DEFINE_integer("rounds", 600, "Communication rounds of each run.")
SEEDS = flags.DEFINE_integer("seeds", 3, "Number of seeds.")
OUTPUT_DIR = flags.DEFINE_string("output_dir", "runs/device_counts", "Folder for the results.")
flags.register_validator(DEVICES, lambda counts: all(map(str.isdigit, counts)), "give integers, such as 4,16")


def generate_data() -> tuple[np.ndarray, np.ndarray]:
    """Draw 20,000 examples with 256 features from ten overlapping Gaussian classes."""
    rng = np.random.default_rng(0)
    centers = 0.2 * rng.normal(size=(10, 256))
    y = rng.integers(10, size=20_000)
    return rng.normal(centers[y]).astype(np.float32), y


def main(argv: list[str]) -> None:
    """Run the sweep, print its tables, and save its figure."""
    if len(argv) > 1:
        raise flags.Error(f"unexpected argument {argv[1]!r}; write flags as --name=value")
    results = ddjax.sweep(
        algorithm=["local", "distillation", "dsgd"],  # the sweep runs the Cartesian product of all lists
        recommended=True,  # for distillation, this selects the consensus rule `fresh_tracking`
        devices=[int(count) for count in DEVICES.value],
        dataset=DATASET.value or generate_data(),
        examples_per_device=50,
        reference_size=1500,
        eval_examples=1000,
        models="linear",
        topology="exponential",
        rounds=ROUNDS.value,
        seeds=SEEDS.value,
        output_dir=OUTPUT_DIR.value,
    )
    report = ddjax.report(results)
    print("Test accuracy (%)", report.table(spread="ci"), sep="\n")
    print("Traffic per device (MB)", report.table(metric="bytes", spread="ci"), sep="\n")
    ddjax.plot(results, x="devices", y="accuracy_mean").savefig(Path(OUTPUT_DIR.value, "figure.png"), dpi=200)


if __name__ == "__main__":
    logging.set_verbosity(logging.WARNING)  # hides the INFO logs of other libraries
    try:
        app.run(main, flags_parser=flags.FLAGS)
    except (flags.Error, ddjax.InputError) as error:
        print(error, file=sys.stderr)
        sys.exit(2)
