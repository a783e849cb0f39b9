"""Draw the figures of a paper on distributed distillation, one for each of six questions.

All devices have linear models, except in the mixed network. The learning rates are the defaults.
"""

import sys
from pathlib import Path
from typing import Any

from absl import app, flags, logging

import ddjax

DATASET = flags.DEFINE_string("dataset", "fashion_mnist", "Name or path of a dataset with 8,000 examples or more.")
DEVICES = flags.DEFINE_integer("devices", 16, "Number of devices; the first figure also has a half, and multiples.")
ROUNDS = flags.DEFINE_integer("rounds", 400, "Communication rounds of each run.")
SEEDS = flags.DEFINE_integer("seeds", 3, "Number of seeds.")
TARGET = flags.DEFINE_float("target", 0.7, "Target accuracy of the second figure.")
OUTPUT_DIR = flags.DEFINE_string("output_dir", "runs/paper_figures", "Folder for the results.")


def sweep(name: str, **settings: Any) -> Any:
    """Run a sweep with the settings that all questions share, in a folder of its own."""
    shared: dict[str, Any] = {
        "dataset": DATASET.value,
        "models": "linear",
        "devices": DEVICES.value,
        "examples_per_device": 50,
        "reference_size": 512,
        "local_steps": 2,
        "rounds": ROUNDS.value,
        "eval_every": max(1, ROUNDS.value // 10),
        "eval_examples": 1000,
        "seeds": SEEDS.value,
    }
    return ddjax.sweep(**shared | settings, output_dir=Path(OUTPUT_DIR.value, name))


def draw_devices() -> Any:
    """Show whether a larger network helps, and how much its graph matters."""
    counts = [DEVICES.value * factor // 2 for factor in (1, 2, 4, 8)]
    algorithms = ["local", "distillation", "dsgd"]
    results = sweep("devices", algorithm=algorithms, devices=counts, topology=["ring", "random_regular:4"])
    return ddjax.plot(results, x="devices", y="accuracy_mean", hue="algorithm", style="topology")


def draw_traffic() -> Any:
    """Show how many bytes each algorithm sends until the devices reach a target accuracy."""
    grid = [
        {"algorithm": ["distillation", "gossip"], "topology": "random_regular:4"},
        {"algorithm": "choco", "topology": "random_regular:4", "compressor": "sign"},
        {"algorithm": "fedavg", "participation": 0.25},
        {"algorithm": "dynamic_averaging"},
    ]
    results = sweep("traffic", grid=grid, eval_every=max(1, ROUNDS.value // 80))
    report = ddjax.report(results, target_accuracy=TARGET.value, spread="ci")
    return report.figure("bytes_to_target_vs_curves", palette={"gossip": "gray"})


def draw_reference_size() -> Any:
    """Show how large the reference set should be, for two consensus rules, in a short and in a long run."""
    lengths = [ROUNDS.value, 20 * ROUNDS.value]
    rules = ["gradient", "fresh_tracking"]
    results = sweep(
        "reference",
        reference_size=[64, 512, 4096],
        reference_batch_size=64,  # the same traffic for all sizes
        consensus=rules,
        rounds=lengths,
        eval_every=lengths[1],
        local_steps=1,
    )
    labels = {"reference_size": "reference examples $R$"}
    return ddjax.plot(results, x="reference_size", hue="consensus", col="rounds", labels=labels)


def draw_architectures() -> Any:
    """Show whether all architectures of a mixed network gain from distillation."""
    results = sweep("mixed", algorithm=["distillation", "local"], models="linear:50%+mlp_32:50%")
    return ddjax.plot(results, x="round", hue="model", style="algorithm", labels={"mlp_32": "MLP"})


def draw_divergences() -> Any:
    """Compare the squared distance of the paper with the KL divergence."""
    results = sweep("divergence", divergence=["squared_euclidean", "kl"], dirichlet_alpha=[0.1, 1])
    return ddjax.plot(results, x="round", hue="divergence", col="dirichlet_alpha")


def draw_gradient_norm() -> Any:
    """Show how fast the gradient vanishes with decreasing step sizes."""
    study = ddjax.convergence(
        algorithm=["distillation", "dsgd"],
        dataset="digits",
        models="linear",
        devices=DEVICES.value,
        learning_rate=0.2,
        learning_rate_schedule="inverse_power:0.75:100",
        consensus_step_size_schedule="inverse_power:0.75:100",
        batch_size=16,
        reference_batch_size=64,
        rounds=25 * ROUNDS.value,
        seeds=SEEDS.value,
        output_dir=Path(OUTPUT_DIR.value, "gradient"),
    )
    return ddjax.plot(study, x="round", y="gradient_norm_sq")


def main(argv: list[str]) -> None:
    """Run the experiments, save their figures, and print the captions."""
    if len(argv) > 1:
        raise flags.Error(f"unexpected argument {argv[1]!r}; write flags as --name=value")
    questions = draw_devices, draw_traffic, draw_reference_size, draw_architectures, draw_divergences
    for draw in (*questions, draw_gradient_norm):
        figure = draw()
        path = Path(OUTPUT_DIR.value, draw.__name__.removeprefix("draw_"))
        figure.savefig(path.with_suffix(".pdf"))
        figure.savefig(path.with_suffix(".png"), dpi=200)
        print(f"{path}.pdf: {figure.caption}")


if __name__ == "__main__":
    logging.set_verbosity(logging.WARNING)  # hides the INFO logs of other libraries
    try:
        app.run(main, flags_parser=flags.FLAGS)
    except (flags.Error, ddjax.InputError) as error:
        print(error, file=sys.stderr)
        sys.exit(2)
