"""Compare the default of `choco_step_size` with five constants: `python benchmarks/choco_steps.py [PROBLEM …]`."""

import sys

from common import run_once

STEPS = [0.01, 0.04, 0.15, 0.4, 1.0]
COARSE = ["sign", "bits:2", "top_k:0.01", "top_k:0.1", "random_k:0.1"]
ALL = ["uint8", *COARSE, "qsgd:16", "unbiased_qsgd:128", "unbiased_random_k:0.6"]
SHARED = {"algorithm": "choco", "devices": 16, "examples_per_device": 50, "local_steps": 2, "rounds": 400, "seed": 1}
SHARED |= {"eval_every": 400, "evaluate_on": "validation", "reference_size": 256}
FASHION = {"dataset": "fashion_mnist", "models": "linear", "validation_examples": 1000}
DIGITS = {"dataset": "digits", "models": "mlp_32", "dirichlet_alpha": 0.1, "validation_examples": 300}
PROBLEMS = {
    "linear": (FASHION, ALL),
    "mlp": (DIGITS, ALL),
    "torus": (DIGITS | {"topology": "torus", "devices": 25, "examples_per_device": 30}, ALL),
    "cnn": (FASHION | {"models": "lenet", "devices": 6, "batch_size": 8, "local_steps": 1, "rounds": 300}, ALL),
    "beer": (DIGITS | {"algorithm": "beer", "local_steps": 1}, COARSE),
    "lead": (DIGITS | {"algorithm": "lead", "local_steps": 1}, ["bits:2", "unbiased_random_k:0.6"]),
    "distillation": (DIGITS | {"algorithm": "distillation", "mixing": "choco"}, [*COARSE, "top_classes:3"]),
}


def compare(problem: str) -> None:
    """Print the validation accuracy with the default and with the best constant; `nan` means divergence."""
    settings, compressors = PROBLEMS[problem]
    for compressor in compressors:
        results = run_once(**SHARED | settings, compressor=compressor, choco_step_size=[0.0, *STEPS])
        final = results[results["round"] == results.rounds]
        accuracy = final.set_index("choco_step_size").accuracy_mean.reindex([0.0, *STEPS])
        best = accuracy[STEPS].idxmax()
        points = 100 * (accuracy[0.0] - accuracy[best])
        print(f"{problem:<13}{compressor:<22}{accuracy[0.0]:.3f}, {points:+.1f} points from the step size {best:g}")


if __name__ == "__main__":
    for name in sys.argv[1:] or PROBLEMS:
        compare(name)
