"""Convergence rates that theory predicts, as slopes on logarithmic plots."""

from typing import Any

import numpy as np
import scipy  # which loads the slow `scipy.integrate` only on first use

from ddjax.algorithms import CONSENSUS
from ddjax.algorithms.consensus.rule import STEP_SIZE, find_rule
from ddjax.schedules import build_schedule
from ddjax.settings.record import Record
from ddjax.studies.curves import is_full_batch, mixes_plainly, step_sizes
from ddjax.sweeps.plan import SweepRun
from ddjax.theory import rates


def predict_slopes(
    cell: SweepRun, facts: dict[str, Any], rounds: np.ndarray, window: tuple[int, int]
) -> dict[str, dict[str, Any]]:
    """Predict from theory the slope at which each measured quantity falls over the rounds on a logarithmic plot.

    The result maps a quantity to the plot's `scale` (`log-log` or `semi-log`), the slope's `value`, and `bound`, which
    is true if the value is only an upper bound.

    In round `t`, `η_t` is the learning rate, `ζ_t` is the consensus step size, and `z_n` is the distillation target of
    device `n`. A schedule `(1 + t/τ)^−a` reaches the log-log slope `−a` only asymptotically. If a quantity falls like a
    power of the step sizes, the prediction is therefore the slope of that power of the schedule, fitted over the same
    `window` of rounds as the measurements. For consensus errors of stochastic methods, the orders below rest on our own
    arguments, not on theorems.

    - Both tracking rules, with linear models, full batches and constant step sizes: in each round, the
      distance to the solution shrinks by the factor `least_squares_rates.contraction_factor`, and squared quantities
      shrink by its square.
    - The consensus rule `gradient` has predictions under two conditions: `ζ_t` decays but is not summable, and the run
      is long enough for the mean target `z̄` to reach the mean soft decision `s̄` (for `1/t`, this needs `ζ_0 τ ≥ 10`).
      With full batches, targets of devices differ by the order of `ζ_t` times the difference of their soft decisions,
      so the consensus error falls like `ζ_t²` or faster. For linear models that converge to different parameters on
      different devices, the consensus error and the squared gradient norm at `z̄` fall exactly like `ζ_t²`, and the
      distance to the solution falls like `ζ_t` (`least_squares.target_matrix`). Stochastic gradients move `s̄` by the
      order of `η_t` per round, and `z̄` averages these moves over `1/ζ_t` rounds. The consensus error then falls like
      `η_t² / ζ_t`, if this is more than `ζ_t²`.
    - Averaging of parameters, and tracking with stochastic gradients: devices differ by at most the order of `η_t`.
    - Parameter averaging with stochastic gradients on non-convex losses: the squared gradient norm, averaged over
      rounds with weights `η_t`, is at most of the order of `(1 + Σ η_t²) / Σ η_t` (Ghadimi and Lan 2013; for D-SGD,
      Lian et al. 2017 and Koloskova et al. 2020). If `η_t` falls like `t^−a`, this order is `t^−min(a, 1 − a)`
      asymptotically.
    """
    settings, laws = cell.settings, {}
    distills = (
        settings.algorithm == "distillation" and mixes_plainly(settings) and CONSENSUS.is_builtin(settings.consensus)
    )
    rule = find_rule(settings.consensus)
    # The bounds hold for mixing that preserves the mean.
    mixing = settings.mixing
    preserves_mean = mixing in ("average", "choco", "push_sum") and not facts.get("loses_messages")
    averages = settings.algorithm in ("dsgd", "choco", "push_sum") and preserves_mean

    def predict(name: str, *curves: np.ndarray, bound: bool = False) -> None:
        """Record the prediction that the quantity `name` falls like the sum of the sequences `curves`.

        The predicted log-log slope is that of the sequence that falls most slowly.
        """
        fits = [rates.fit_slope(rounds, curve[None], window).value for curve in curves]
        laws[name] = {"scale": "log-log", "value": max(fits), "bound": bound}

    eta, zeta = (step_sizes(settings, name, rounds) for name in ("learning_rate", "consensus_step_size"))
    if distills and STEP_SIZE in rule.names and _step_sum_diverges(settings, facts):
        if is_full_batch(cell):
            predict("consensus_error", zeta**2, bound=not facts["solved"])
            predict("gradient_norm_sq_mean", zeta**2, bound=not facts["solved"])
            predict("distance_to_solution", zeta)
        else:
            predict("consensus_error", zeta**2, eta**2 / zeta, bound=True)
    differ_by_step = averages or (distills and rule.tracks_mean and not is_full_batch(cell))
    if differ_by_step and settings.learning_rate_schedule != "constant":
        predict("consensus_error", eta**2, bound=True)
    if averages and settings.batch_size:
        total, squares = (
            scipy.integrate.cumulative_trapezoid(steps, rounds, initial=0) + steps[0] for steps in (eta, eta**2)
        )
        predict("gradient_norm_sq_running", 1 / total, squares / total, bound=True)
    rate = float(np.mean(facts.get("predicted_rate", 0)))
    if -rate * window[0] > 2:  # so that only the slowest direction is left
        names = ("gradient_norm_sq_mean", "gradient_norm_sq_max", "own_gradient_norm_sq_mean", "consensus_error")
        for name, times in (dict.fromkeys(names, 2) | {"distance_to_solution": 1}).items():
            laws[name] = {"scale": "semi-log", "value": times * rate, "bound": False}
    return laws


def _step_sum_diverges(settings: Record, facts: dict[str, Any]) -> bool:
    """Return whether the consensus step sizes decay but have a divergent sum.

    The schedule `ζ_0 / (1 + t/τ)` counts only if `ζ_0 τ ≥ 10`, because its sum otherwise grows too slowly.
    """
    decay = build_schedule(settings.consensus_step_size_schedule)
    if decay.power == 1 and decay.tau:
        return facts["consensus_step_size"] * decay.tau >= 10
    return decay.power is not None and 0 < decay.power < 1
