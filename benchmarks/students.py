"""The tables that compare student distillation with its rivals, apart from the study of device counts."""

import pandas as pd
from common import (
    format_cells,
    run_once,
    write_table,
)
from distillation import AUGMENTED, CNNS, IID, SKEWED, train_cnns, write_small_cifar10

STUDENT = "Student distillation"


def write_comparison(name: str, problems: dict[str, pd.DataFrame]) -> None:
    """Write a table with a column for each problem, and with differences from student distillation."""
    rows = next(iter(problems.values())).row.unique()
    columns = [format_cells(results, rows, STUDENT, "row") for results in problems.values()]
    write_table(name, ["algorithm", *problems], zip(rows, *columns, strict=True))


def students_on_cnns() -> None:
    """Compare student distillation with its rivals on eight small CNNs, with one training recipe for all."""
    periodic = {"local_steps": 8}
    rivals = {
        STUDENT: periodic | {"algorithm": "student_distillation", "reference_batch_size": 256, "compressor": "uint8"},
        "Augmented distillation": {
            "algorithm": AUGMENTED,
            "reference_batch_size": 32,
            "mixing": "tree",
            "compressor": "uint8",
        },
        "1-bit all-reduce, 8 steps per message": periodic | {"algorithm": "tree_dsgd", "compressor": "sign"},
    }
    problems = {
        title: pd.concat(train_cnns(**data, **settings).assign(row=row) for row, settings in rivals.items())
        for title, data in {"IID": IID, "α = 0.1": SKEWED}.items()
    }
    write_comparison("student cnns", problems)


def students_on_resnets() -> None:
    """Compare student distillation with its rivals in 400 steps of eight ResNet-14, on validation data."""
    write_small_cifar10()
    recipe = CNNS | IID | {"models": "resnet14_batch_norm", "activation": "relu", "evaluate_on": "validation"}
    recipe |= {"examples_per_device": 5500, "reference_size": 3500, "batch_size": 64, "learning_rate": 0.2}
    recipe |= {"local_steps": 4, "rounds": 100, "learning_rate_schedule": "cosine:10", "seeds": 3}
    rivals = {
        STUDENT: {"algorithm": "student_distillation", "reference_batch_size": 128, "compressor": "uint8"},
        "All-reduce of parameters": {"algorithm": "tree_dsgd"},
        "Local training": {"algorithm": "local"},
    }
    results = pd.concat(run_once(**recipe, **settings).assign(row=row) for row, settings in rivals.items())
    write_comparison("student resnets", {"validation accuracy": results})
