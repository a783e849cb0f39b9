"""Membership inference: the success rates of an attack, and the lower bound on `ε` that they imply."""

from typing import NamedTuple

import numpy as np

_FALSE_POSITIVES = 0.01  # fraction of non-members above the threshold of `tpr`
_CONFIDENCE = 0.95


class Audit(NamedTuple):
    """Success of an attacker who guesses which examples were in a device's training set (the *members*).

    Attributes:
      advantage: true-positive rate minus false-positive rate when the attacker labels the higher-scoring half of the
        examples as members; 0 for random guessing, and 1 for a perfect attack.
      advantage_low: lower end of the 95 % interval of `advantage`.
      advantage_high: upper end of this interval.
      tpr: true-positive rate at a low false-positive rate. The threshold is calibrated on half of the non-members, so
        that 1 % of them score above it. If this half has fewer than 100 examples, none score above it.
      tpr_low: lower end of the 95 % interval of `tpr`.
      tpr_high: upper end of this interval.
      fpr: false-positive rate at this threshold, in the other half of the non-members.
      epsilon: lower bound on the run's differential privacy parameter `ε`, with 95 % confidence; 0 if the attack gives
        no evidence.
      fpr_high: upper end of the 95 % interval of `fpr`. The attack beats random guessing if `tpr_low > fpr_high`.
    """

    advantage: float
    advantage_low: float
    advantage_high: float
    tpr: float
    tpr_low: float
    tpr_high: float
    fpr: float
    epsilon: float
    fpr_high: float = 1.0


def evaluate_attack(scores: np.ndarray, members: np.ndarray, delta: float) -> Audit:
    """Evaluate a membership-inference attack from the scores that it gives to examples.

    To compute the bound `Audit.epsilon`, the attacker guesses on only a quarter of the examples: it labels the
    highest-scoring eighth as members, and the lowest-scoring eighth as non-members.

    Args:
      scores: `[m]` scores, higher for likely members; the examples must be in random order, because the order breaks
        ties.
      members: `[m]` bool, whether each example was in the training set (a *member*). Each membership must come from
        an independent fair coin flip.
      delta: the `δ` of the `(ε, δ)` differential privacy guarantee that is being audited.

    Examples:
      >>> rng = np.random.default_rng(0)
      >>> members = rng.random(1000) < 0.5
      >>> audit = evaluate_attack(members + rng.normal(size=1000), members, delta=1e-5)
      >>> round(audit.advantage, 2), round(audit.epsilon, 2)  # `ε` is 4.38
      (0.35, 1.54)
    """
    count = len(scores)
    eighth = len(scores) // 8
    ranked = members[np.argsort(scores, kind="stable")]
    right = (~ranked[: count // 2]).sum() + ranked[count // 2 :].sum()
    confident_right = (~ranked[:eighth]).sum() + ranked[count - eighth :].sum()
    first, rest = np.array_split(scores[~members], 2)  # calibrate the threshold and measure rates on disjoint sets
    threshold = np.sort(first)[::-1][int(_FALSE_POSITIVES * len(first))] if len(first) else np.inf
    advantage, low, high = (2 * rate - 1 for rate in _rate_with_interval(right, count))
    fpr, _, fpr_high = _rate_with_interval((rest > threshold).sum(), len(rest))
    epsilon = epsilon_bound(confident_right, 2 * eighth, count, delta)
    tpr = _rate_with_interval((scores[members] > threshold).sum(), members.sum())
    return Audit(advantage, low, high, *tpr, fpr, epsilon, fpr_high)


def largest_epsilon(examples: int, delta: float) -> float:
    """Return the largest `epsilon` that `evaluate_attack` can report for this many examples (all guesses right).

    Examples:
      >>> round(largest_epsilon(examples=1000, delta=1e-5), 2)
      4.39
    """
    guesses = 2 * (examples // 8)
    return epsilon_bound(guesses, guesses, examples, delta)


def _rate_with_interval(successes: int, trials: int) -> tuple[float, float, float]:
    """Return a rate and the ends of its confidence interval (Clopper and Pearson 1934)."""
    from scipy import special  # slow to import

    outside = (1 - _CONFIDENCE) / 2
    low = special.betaincinv(successes, trials - successes + 1, outside) if successes else 0.0
    high = special.betaincinv(successes + 1, trials - successes, 1 - outside) if successes < trials else 1.0
    return float(successes / max(trials, 1)), float(low), float(high)


def epsilon_bound(right: int, guesses: int, examples: int, delta: float) -> float:
    """Compute a 95 % confidence lower bound on an algorithm's `ε` from the number of correct membership guesses.

    This is the single-run privacy audit of Steinke, Nasr, Jagielski (NeurIPS 2023, theorem 5.2). If the algorithm is
    `(ε, δ)`-differentially private for adding or removing an example, the probability that at least `v` of `r` guesses
    are right is at most `β + 2 m δ α`. Here, `X` is binomial with `r` trials and the success probability
    `e^ε / (e^ε + 1)`, `β = P[X ≥ v]`, and `α = max_i P[v > X ≥ v − i] / i`.

    Args:
      right: number `v` of right guesses.
      guesses: number `r` of guesses, fixed before the run.
      examples: number `m` of examples on which the attacker could guess. Each was included in the training set by an
        independent fair coin flip.
      delta: the `δ` of the `(ε, δ)` guarantee.

    Examples:
      >>> round(epsilon_bound(right=200, guesses=250, examples=1000, delta=1e-5), 2)
      1.12
    """
    from scipy import special  # slow to import

    fewer = np.arange(1, right + 1)
    low = 0.0
    high = 100.0

    def possible(epsilon: float) -> bool:
        rate = special.expit(epsilon)
        beta = special.bdtrc(right - 1, guesses, rate)
        alpha = np.max((special.bdtrc(right - 1 - fewer, guesses, rate) - beta) / fewer, initial=0)
        return beta + 2 * examples * delta * alpha >= 1 - _CONFIDENCE

    while not possible(low) and high - low > 1e-6:
        middle = (low + high) / 2
        low, high = (low, middle) if possible(middle) else (middle, high)
    return low
