"""Write an algorithm in a few lines, and compare it with the built-in D-SGD under equal tuning."""

import math
import sys
from pathlib import Path
from typing import Any

import jax
from absl import app, flags, logging

import ddjax

GOSSIP_STEPS = flags.DEFINE_integer(
    "gossip_steps", 4, "Exchanges with the neighbours per gradient step.", lower_bound=1
)
RATES = flags.DEFINE_list("learning_rates", ["0.1", "0.3", "1", "3"], "Learning rates that both algorithms try.")
DEVICES = flags.DEFINE_integer("devices", 32, "Number of devices.")
ROUNDS = flags.DEFINE_integer("rounds", 100, "Gradient steps of each device.")
SEEDS = flags.DEFINE_integer("seeds", 5, "Number of seeds.")
OUTPUT_DIR = flags.DEFINE_string("output_dir", "runs/own_algorithm", "Folder for the results.")


@ddjax.method
def repeated_gossip(s: Any, net: Any, step_size: float, gossip_steps: int = 2) -> dict[str, jax.Array]:
    """Take a step of SGD, and then average with the neighbours several times.

    `s` is the state of all devices, and `net` computes their gradients and sends their messages. `step_size` gets
    the value of the setting `learning_rate`.
    """
    x = s.x - step_size * net.grad(s.x)  # `s.x` has a row of parameters for each device
    return {"x": net.repeat(gossip_steps, net.mix, x)}  # `net.mix` also counts the bytes


def main(argv: list[str]) -> None:
    """Tune both algorithms on validation data, test them, print the tables, and save the figure."""
    if len(argv) > 1:
        raise flags.Error(f"unexpected argument {argv[1]!r}; write flags as --name=value")
    results = ddjax.sweep(
        # `gossip_steps` is an argument of the method, so it can be set and swept like a built-in setting.
        grid=[{"algorithm": "dsgd"}, {"algorithm": repeated_gossip, "gossip_steps": GOSSIP_STEPS.value}],
        learning_rate=RATES.value,
        select="accuracy_mean@validation",
        select_megabytes=math.inf,  # select the most accurate rate, whatever its traffic
        validation_examples=300,
        trial_seeds=2,  # seeds with which each rate is tried
        reference_dataset="none",  # neither algorithm needs public examples
        dataset="digits",
        dirichlet_alpha=0.1,
        models="mlp_32",
        devices=DEVICES.value,
        rounds=ROUNDS.value,
        eval_every=10,
        seeds=SEEDS.value,
        output_dir=OUTPUT_DIR.value,
    )
    report = ddjax.report(results)
    print(report.table(spread="ci"))
    print(report.table(metric="bytes", spread="ci"))
    report.figure("accuracy_vs_bytes").savefig(Path(OUTPUT_DIR.value, "figure.png"), dpi=200)


if __name__ == "__main__":
    logging.set_verbosity(logging.WARNING)  # hides the INFO logs of other libraries
    try:
        app.run(main, flags_parser=flags.FLAGS)
    except (flags.Error, ddjax.InputError) as error:
        print(error, file=sys.stderr)
        sys.exit(2)
