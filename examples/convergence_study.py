"""Count the rounds that decentralized algorithms need on heterogeneous quadratics, each with its best step size."""

import sys
from pathlib import Path

from absl import app, flags, logging

import ddjax

ALGORITHMS = flags.DEFINE_list("algorithms", ["dsgd", "gradient_tracking", "exact_diffusion"], "Algorithms to compare.")
TOPOLOGY = flags.DEFINE_string("topology", "ring", "Communication graph.")
DEVICES = flags.DEFINE_integer("devices", 16, "Number of devices.")
TARGET = flags.DEFINE_float("target_error", 1e-5, "Suboptimality that a run must reach.")
SEEDS = flags.DEFINE_integer("seeds", 3, "Number of random problems.")
OUTPUT_DIR = flags.DEFINE_string("output_dir", "runs/convergence_study", "Folder for the results.")


def main(argv: list[str]) -> None:
    """Run the study, print its table, and save its figure."""
    if len(argv) > 1:
        raise flags.Error(f"unexpected argument {argv[1]!r}; write flags as --name=value")
    # `learning_rate` is not set, so each run searches for its best step size.
    study = ddjax.convergence(
        algorithm=ALGORITHMS.value,
        dataset="quadratic:1",  # at the optimum, the devices' gradients have a mean squared norm of 1
        topology=TOPOLOGY.value,
        devices=DEVICES.value,
        target_error=TARGET.value,
        seeds=SEEDS.value,
        output_dir=OUTPUT_DIR.value,
    )
    print(study.table())
    study.figure("suboptimality", cost="rounds").savefig(Path(OUTPUT_DIR.value, "figure.png"), dpi=200)


if __name__ == "__main__":
    logging.set_verbosity(logging.WARNING)  # hides the INFO logs of other libraries
    try:
        app.run(main, flags_parser=flags.FLAGS)
    except (flags.Error, ddjax.InputError) as error:
        print(error, file=sys.stderr)
        sys.exit(2)
