"""Compare the default of `choco_step_size` with five constants, for the table in docs/results.md."""

from common import final_by_seed, format_difference, run_once, write_table

STEPS = [0.01, 0.04, 0.15, 0.4, 1.0]
COARSE = ["sign", "bits:2", "top_k:0.01", "top_k:0.1", "random_k:0.1"]
ALL = ["uint8", *COARSE, "qsgd:16", "unbiased_qsgd:128", "unbiased_random_k:0.6"]
SHARED = {"algorithm": "choco", "devices": 16, "examples_per_device": 50, "local_steps": 2, "rounds": 400}
SHARED |= {"seed": 1, "seeds": 3, "eval_every": 400, "evaluate_on": "validation", "reference_size": 256}
FASHION = {"dataset": "fashion_mnist", "models": "linear", "validation_examples": 1000}
DIGITS = {"dataset": "digits", "models": "mlp_32", "dirichlet_alpha": 0.1, "validation_examples": 300}
DISTILLATION = DIGITS | {"algorithm": "distillation", "mixing": "choco"}
PROBLEMS = {
    "linear": (FASHION, ALL),
    "MLPs": (DIGITS, ALL),
    "torus": (DIGITS | {"topology": "torus", "devices": 25, "examples_per_device": 30}, ALL),
    "LeNets": (FASHION | {"models": "lenet", "devices": 6, "batch_size": 8, "local_steps": 1, "rounds": 300}, ALL),
    "BEER": (DIGITS | {"algorithm": "beer", "local_steps": 1}, COARSE),
    "LEAD": (DIGITS | {"algorithm": "lead", "local_steps": 1}, ["bits:2", "unbiased_random_k:0.6"]),
    "`gradient`": (DISTILLATION, [*COARSE, "top_classes:3"]),
    "`fresh_tracking`": (DISTILLATION | {"consensus": "fresh_tracking"}, COARSE),
}


def compare_with_best_step(problem: str, compressor: str) -> str:
    """Format the paired difference between the default and the best constant with which no seed diverges."""
    settings, compressors = PROBLEMS[problem]
    if compressor not in compressors:
        return ""
    results = run_once(**SHARED | settings, compressor=compressor, choco_step_size=[0.0, *STEPS])
    accuracy = final_by_seed(results, by="choco_step_size").dropna(axis="columns")
    if 0.0 not in accuracy:
        return "diverged"
    best = accuracy.drop(columns=0.0).mean().idxmax()
    return format_difference(accuracy[0.0] - accuracy[best])


def choco_steps() -> None:
    """Tabulate how far the default step size ends from the best constant."""
    compressors = [*ALL, "top_classes:3"]
    rows = [[f"`{spec}`", *(compare_with_best_step(problem, spec) for problem in PROBLEMS)] for spec in compressors]
    write_table("choco steps", ["compressor", *PROBLEMS], rows)
