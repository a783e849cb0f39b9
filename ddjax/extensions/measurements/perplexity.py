"""Perplexity on the test set, for classification and language modelling."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.purposes import tracing_for
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.settings.measurements import MEASUREMENTS, Measure, Measurement
from ddjax.simulation import Evaluation
from ddjax.simulation.blocks import Predict, divide_devices
from ddjax.simulation.summaries import drop_nan
from ddjax.types import Algorithm, Problem


@tracing_for("evaluation")
def perplexity(algorithm: Algorithm, state: Any, problem: Problem) -> jax.Array:
    """Return each device's test perplexity `[N]`: `exp` of the mean negative log-probability of the true label."""

    def loss(predict: Predict, x: jax.Array, y: jax.Array) -> jax.Array:
        s = predict(x)
        return -jnp.log(jnp.maximum(s[:, jnp.arange(len(y)), y], jnp.finfo(s.dtype).tiny))

    blocks = divide_devices(partial(algorithm.predict, state), len(problem.private_counts), problem.x_test)
    return jnp.exp(blocks.average(loss, problem.x_test, problem.y_test))


def _measure_perplexity(run: Experiment, state: Any, last: Evaluation) -> np.ndarray:
    scores = np.asarray(run.simulation.apply(perplexity, state), np.float64)
    return np.where(np.isnan(last.score), np.nan, scores)


def _result_columns(metric: str, scores: np.ndarray | None) -> dict[str, Any]:
    values = np.empty(0) if scores is None else drop_nan(scores)
    return {f"perplexity_{name}": getattr(values, name)() if len(values) else "" for name in ("mean", "max")}


def _summary_lines(run: Experiment, metric: str, scores: np.ndarray) -> Iterator[tuple[str, str, str]]:
    values = drop_nan(scores)
    yield "perplexity", f"{values.mean():.4g}", f"mean on the test set; worst {values.max():.4g}"


def _check_task(run: Experiment) -> None:
    if run.facts["task"] != "classification":
        raise InputError(
            "--metrics=perplexity needs classification or next-token prediction, but this is a regression task; "
            "if the targets are classes, set --task=classification"
        )


MEASUREMENTS.add(
    Measurement(
        "perplexity",
        _measure_perplexity,
        columns=_result_columns,
        by_device=lambda metric, scores: {"perplexity": scores},
        lines=_summary_lines,
        reported=lambda metric, name: {
            "perplexity": Measure(
                "perplexity_mean",
                "perplexity",
                "mean perplexity",
                "Mean perplexity over devices on the test set, after the last round.",
                True,
            )
        },
        beside={"data", "messages", "models", "steps"},
        check=_check_task,
    )
)
