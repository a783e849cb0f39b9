"""A whole run as one pure JAX function.

`make_run_function` has a third loop, a `scan` of fixed length. JAX cannot differentiate a `while_loop` in reverse mode.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend.purposes import tracing_for
from ddjax.learning import infer_task
from ddjax.networks import Network
from ddjax.simulation.accounting import find_count_limit
from ddjax.simulation.divergence import init_divergence_monitor, measure_typical_losses, sample_private_rows
from ddjax.simulation.loop import call_init, call_round, make_step
from ddjax.simulation.metrics import Measures, evaluate_algorithm
from ddjax.simulation.totals import Totals
from ddjax.types import Algorithm, Info, Problem, Traffic


@tracing_for("differentiation")
def compute_run_metrics(
    algorithm: Algorithm, problem: Problem, key: jax.Array, zeros: Totals, sizes: Traffic, rounds: int, eval_every: int
) -> dict[str, jax.Array]:
    """Run an algorithm with the keys of `Simulation`, in loops of fixed length; return metrics `[T]` by name.

    `zeros` are totals whose sums are zero, and `sizes` are the bytes of one message of each kind.
    """
    metric = infer_task(problem.y).metric

    def round(key: jax.Array, state: Any, problem: Problem, values: None, noise_key: Any) -> tuple[Any, Info]:
        return call_round(algorithm, key, state, problem, noise_key)

    run_round = make_step(round, sizes)

    @jax.checkpoint  # a gradient then keeps only the state of each round
    def step(carry: tuple[Any, Totals], number: jax.Array) -> tuple[tuple[Any, Totals], None]:
        state, totals = run_round(jax.random.fold_in(key, 1), *carry, problem, None, None)
        return (state, totals._replace(failed=totals.failed | carry[1].failed)), None

    def evaluate(state: Any, totals: Totals) -> dict[str, jax.Array]:
        measures = evaluate_algorithm(algorithm, state, problem, None)
        row = {"round": state.round, "diverged": totals.failed.any() | ~measures.finite.all()}
        return row | _summarize_scores(metric, measures) | _summarize_rounds(totals, sizes, problem.network)

    def train_and_evaluate(carry: tuple[Any, Totals], numbers: jax.Array) -> tuple[Any, dict[str, jax.Array]]:
        totals = carry[1]._replace(info=zeros.info, carried=zeros.carried)
        (state, totals), _ = jax.lax.scan(step, (carry[0], totals), numbers)
        totals = totals.judge(measure_typical_losses(algorithm, state, problem, sample))
        return (state, totals), evaluate(state, totals)

    state = call_init(algorithm, key, problem)
    sample = sample_private_rows(problem.private_counts, problem.private_indices)
    carry = state, zeros._replace(watch=init_divergence_monitor(algorithm, state, problem, sample))
    parts = [jax.tree.map(jnp.atleast_1d, evaluate(*carry))]
    complete, rest = jnp.split(jnp.arange(rounds), [rounds - rounds % eval_every])
    for numbers in (complete.reshape(-1, eval_every), rest[None]):
        if numbers.size:
            carry, rows = jax.lax.scan(train_and_evaluate, carry, numbers)
            parts.append(rows)
    metrics = jax.tree.map(lambda *columns: jnp.concatenate(columns), *parts)
    return metrics | {name: metrics[name].cumsum() for name in ("device_steps", "bytes_sent_total")}


def _summarize_scores(metric: str, measures: Measures) -> dict[str, jax.Array]:
    """Name scores as `metrics.csv` does; the score of a Byzantine device is NaN, and does not count."""
    statistics: dict[str, Any] = {"mean": jnp.nanmean, "min": jnp.nanmin, "max": jnp.nanmax}
    row = {f"{metric}_{name}": statistic(measures.score) for name, statistic in statistics.items()}
    optional = {
        f"{metric}_average_model": measures.average_score,
        f"{metric}_private_mean": measures.private_score,
        f"{metric}_extra_mean": measures.extra_score,
        "attack_success_rate": measures.attack_success,
    }
    optional |= {f"{name}_mean": score for name, score in measures.own_scores.items()}
    row |= {name: jnp.nanmean(score) for name, score in optional.items() if score is not None}
    return row | {f"ensemble_{metric}": measures.ensemble_score, "disagreement": measures.disagreement}


def _summarize_rounds(totals: Totals, sizes: Traffic, network: Network) -> dict[str, jax.Array]:
    info = totals.info
    messages = jax.tree.map(lambda low, high: low + float(find_count_limit(low)) * high, info.messages, totals.carried)
    steps = info.steps.astype(float).sum()
    adders: tuple[Callable, ...] = network.count_messages, jnp.sum, jnp.sum
    sent = [
        add_up(counts[kind].astype(float)) * float(size[kind])
        for add_up, counts, size in zip(adders, messages, sizes, strict=True)
        for kind in counts
    ]
    losses = {"loss": info.loss, "distillation_loss": info.distillation_loss}
    row = {name: jnp.where(steps > 0, loss.sum() / jnp.maximum(steps, 1), jnp.nan) for name, loss in losses.items()}
    return row | {"device_steps": steps, "bytes_sent_total": sum(sent, jnp.zeros(()))}
