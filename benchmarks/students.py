"""The tables that compare student distillation with its rivals, apart from the study of device counts."""

import dataclasses

import jax
import optax
import pandas as pd
from common import (
    format_cells,
    name_rows,
    run_once,
    write_table,
)
from distillation import AUGMENTED, CNNS, IID, SKEWED, train_cnns, write_small_cifar10

import ddjax
from ddjax.algorithms import ALGORITHMS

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


def build_unequal_students(population: ddjax.Population, mixer: ddjax.Mixer, **settings: object) -> ddjax.Algorithm:
    """Simulate every device's own student, and disturb each by a relative error of 10⁻⁶ in every round."""
    groups = [group._replace(size=1) for group in population.groups for _ in range(group.size)]
    algorithm = ddjax.student_distillation(dataclasses.replace(population, groups=groups), mixer, **settings)

    def round(key: jax.Array, state: object, problem: ddjax.Problem) -> tuple:
        params = [device.params for device in state.devices]
        params = optax.tree.add_scale(params, 1e-6, optax.tree.mul(params, optax.tree.random_like(key, params)))
        devices = tuple(device._replace(params=new) for device, new in zip(state.devices, params, strict=True))
        return algorithm.round(key, state._replace(devices=devices), problem)

    return algorithm._replace(round=round)


def students_varied() -> None:
    """Vary the bits, the learning rate and the iterations of student distillation, and let its students differ."""
    ALGORITHMS.add(
        dataclasses.replace(ALGORITHMS["student_distillation"], name="unequal", build=build_unequal_students)
    )
    changes = {
        STUDENT: {},
        "with 4 bits (`--compressor=bits:4`)": {"compressor": "bits:4"},
        "with 2 bits": {"compressor": "bits:2"},
        "with three times the learning rate": {"learning_rate": 0.3},
        "with `--fit_iterations=5`": {"fit_iterations": 5},
        "with students that differ by rounding": {"algorithm": "unequal"},
    }
    settings = SKEWED | {"dataset": "fashion_mnist", "devices": 8, "models": "mlp_32", "activation": "relu"}
    settings |= {"examples_per_device": 200, "reference_size": 256, "rounds": 100, "learning_rate": 0.1, "seeds": 5}
    grid = [change | {"label": label} for label, change in changes.items()]
    results = run_once(**settings, algorithm="student_distillation", recommended=True, grid=grid)
    write_comparison("varied", {"eight MLPs": name_rows(results)})
