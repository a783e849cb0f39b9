"""Evaluation metrics of the devices: test scores, ensemble score, disagreement and additional scores."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.backend.purposes import tracing_for
from ddjax.learning import CLASSIFICATION, infer_task
from ddjax.learning.own_loss import TEST_MINIBATCH, UNDEFINED, divide_test_set
from ddjax.learning.sealing import is_private
from ddjax.learning.tasks import OWN_TASK
from ddjax.simulation.blocks import DeviceBlocks, Predict, divide_devices, map_in_blocks
from ddjax.simulation.device_sample import DeviceSample
from ddjax.simulation.scoring import Scorer, find_scorer
from ddjax.stacked import expand_like
from ddjax.types import Algorithm, Problem, working_dtype

# Ending of the names of scores on a test set → the attribute of `Measures` with its main score.
MAIN_SCORES = {"": "score", "_extra": "extra_score", "_private": "private_score"}


class Measures(NamedTuple):
    """Result of one evaluation of all devices.

    The ensemble score and the disagreement cover only the *scored* devices, that is, those that are not Byzantine.

    Attributes:
      score: `[N]` metric of each device on the test set: accuracy, or the mean of `‖f(x) − y‖²`; NaN for a Byzantine
        device.
      ensemble_score: `[]` metric of the mean soft decision of the scored devices on the test set.
      disagreement: `[]` squared distance `‖s_n(x) − s̄(x)‖²` between a device's soft decision and the mean soft
        decision, averaged over scored devices and reference examples. Without a reference set, the test examples are
        used.
      finite: `[N]` whether a device has finite scores on all test sets, and finite squared soft decisions on the
        test set and the reference set.
      private_score: `[N]` metric of each device on its local test set (`Problem.private_test`), NaN for a Byzantine
        device and for a device without such examples; `None` if no device has any.
      average_score: `[]` test metric of the model with the devices' averaged parameters; `None` if there is no such
        model.
      private_measures: `[P]` score of each example in `Problem.private_test`; `None` without such examples. The mean
        over a device's examples is its `private_score`.
      balanced_score: `[N]` metric of each device on the test set, with all classes weighted equally; NaN for a
        Byzantine device; `None` in regression.
      extra_score: `[N]` metric of each device on `Problem.extra_test`, NaN for a Byzantine device; `None` without such
        examples.
      attack_success: `[N]` fraction of `Problem.triggered_test` that each device classifies as the attacker wants, NaN
        for a Byzantine device; `None` without a backdoor.
      own_scores: name → `[N]` scores by a user's loss and metrics, other than `score`; NaN for a Byzantine device. The
        names of scores on local test sets and on `Problem.extra_test` end with `_private` and `_extra`.
      undefined: name → `[]` fraction of the values of a user's metric that are NaN, and that its scores leave out.
      sampled: `[N]` bool, the devices that were scored if they are a sample, and `None` otherwise. The scores of all
        other devices are NaN.
    """

    score: jax.Array
    ensemble_score: jax.Array
    disagreement: jax.Array
    finite: jax.Array
    private_score: jax.Array | None = None
    average_score: jax.Array | None = None
    private_measures: jax.Array | None = None
    balanced_score: jax.Array | None = None
    extra_score: jax.Array | None = None
    attack_success: jax.Array | None = None
    own_scores: dict[str, jax.Array] = {}  # noqa: RUF012 (never written to)
    undefined: dict[str, Any] = {}  # noqa: RUF012
    sampled: jax.Array | None = None


def evaluate_algorithm(
    algorithm: Algorithm, state: Any, problem: Problem, weights: jax.Array | None, has_one_model: bool = False
) -> Measures:
    """Apply `evaluate_devices` to the state of an algorithm."""
    average = algorithm.extras.get("average")
    scored = algorithm.extras.get("scored")
    with tracing_for("evaluation"):
        predict = partial(algorithm.predict, state)
        scorer = find_scorer(algorithm, problem)
        sample = algorithm.extras.get("disagreement_sample", 0)
        mean_model = average and average(state)
        devices = algorithm.extras.get("device_sample")
        arguments = mean_model, scored, weights, scorer, sample, has_one_model, devices
        return evaluate_devices(predict, problem, *arguments, has_privacy=is_private(algorithm, problem))


@jax.named_scope("evaluation")
def evaluate_devices(
    predict: Callable[[jax.Array], jax.Array],
    problem: Problem,
    average: Callable[[jax.Array], jax.Array] | None = None,
    scored: jax.Array | None = None,
    weights: jax.Array | None = None,
    scorer: Scorer | None = None,
    sample: int = 0,
    has_one_model: bool = False,
    device_sample: DeviceSample | None = None,
    has_privacy: bool = False,
) -> Measures:
    """Evaluate the devices' predictions on the test set and the reference set, in blocks of devices and examples.

    Args:
      predict: `x [B, …] → [N, B, K]` soft decisions.
      problem: source of the test sets and the reference set.
      average: `x [B, …] → [B, K]` soft decisions of the model with the devices' averaged parameters, if there is one.
      scored: `[N]` bool, the devices to include in the metrics; `None` to include all.
      weights: `[T]` weights of the test examples for the `balanced_score`; `None` to skip that score.
      scorer: how predictions are scored; by default, with the metric of the problem's task.
      sample: number of evenly spaced reference examples on which the disagreement is measured; 0 for all.
      has_one_model: whether `predict` returns only one row, which stands for all devices; so do the results then.
      device_sample: the devices to score; `None` for all.
      has_privacy: whether the local test sets are protected, and so have no say in `Measures.finite`.
    """
    scorer = scorer or Scorer(infer_task(problem.y))
    devices = problem.private_counts.shape[0]
    divide = partial(divide_devices, x=problem.x_test, num_outputs=scorer.num_outputs, may_be_equal=True)
    blocks = divide(predict, 1).stand_for(devices) if has_one_model else divide(predict, devices)
    references = problem.reference.shape[0]
    if is_sampled := 0 < sample < references:
        problem = problem._replace(reference=problem.reference[np.arange(sample) * references // sample])
    if device_sample:
        chosen, predict_chosen = device_sample.select(predict, devices, scored)
        tested = divide(predict_chosen, device_sample.size)
        mask = None if scored is None else scored[chosen]
        measures = _evaluate_on_common_sets(scorer, tested, problem, mask, weights, is_sampled)
        scored = jnp.zeros(devices, bool).at[chosen].set(True if mask is None else mask)
        measures = jax.tree.map(partial(_expand_sample, chosen, devices), measures)._replace(sampled=scored)
    else:
        measures = _evaluate_on_common_sets(scorer, blocks, problem, scored, weights, is_sampled)
    if average:
        measures = measures._replace(average_score=_score_average_model(scorer, average, problem))
    if problem.private_test is not None:
        local = _add_local_scores(measures, scorer, blocks, problem.private_test, scored)
        measures = local._replace(finite=measures.finite) if has_privacy else local
    own_scores = {name: mask_unscored(score, scored) for name, score in measures.own_scores.items()}
    return _leave_out_undefined(measures._replace(own_scores=own_scores), scorer.task.metric)


def _evaluate_on_common_sets(
    scorer: Scorer,
    blocks: DeviceBlocks,
    problem: Problem,
    scored: jax.Array | None,
    weights: jax.Array | None,
    is_sampled: bool,
) -> Measures:
    """Evaluate the devices of `blocks` on the examples that are the same for all of them."""
    measures = _evaluate_on_test_and_reference(scorer, blocks, problem, scored, weights, is_sampled)
    if problem.extra_test:
        measures = _add_extra_scores(measures, scorer, blocks, problem.extra_test, scored)
    if problem.triggered_test:
        success = blocks.average(lambda predict, x, y: scorer.task.measure(predict(x), y), *problem.triggered_test)
        measures = measures._replace(attack_success=mask_unscored(success, scored))
    return measures


def _expand_sample(chosen: jax.Array, devices: int, values: jax.Array) -> jax.Array:
    """Give results `[M]` of the `chosen` devices a row for each device; the others count as finite, without a score."""
    if not values.ndim:
        return values
    return jnp.full(devices, True if values.dtype == bool else jnp.nan, values.dtype).at[chosen].set(values)


def _score_average_model(scorer: Scorer, average: Predict, problem: Problem) -> jax.Array:
    score_examples = partial(_score_examples, scorer, average)
    if scorer.has_joint_loss:
        score, further = _average_minibatches(score_examples, problem.x_test, problem.y_test)
    else:
        values = map_in_blocks(score_examples, 1, problem.x_test, problem.y_test)
        score, further = jax.tree.map(lambda leaf: leaf.sum() / len(leaf), values)
    return _rescale_to_defined(score, further.get(UNDEFINED + scorer.task.metric, 0))


def _leave_out_undefined(measures: Measures, metric: str) -> Measures:
    """Turn the means of a user's metrics, in which NaN has counted as 0, into means over the defined values."""
    main_scores = {metric + ending: attribute for ending, attribute in MAIN_SCORES.items()}
    scores = dict(measures.own_scores)
    changes: dict[str, Any] = {}
    undefined = {}
    for name in [key.removeprefix(UNDEFINED) for key in scores if key.startswith(UNDEFINED)]:
        fraction = scores.pop(UNDEFINED + name)
        undefined[name] = jnp.nanmean(fraction)
        if attribute := main_scores.get(name):
            changes[attribute] = _rescale_to_defined(getattr(measures, attribute), fraction)
        else:
            scores[name] = _rescale_to_defined(scores[name], fraction)
    return measures._replace(**changes, own_scores=scores, undefined=undefined)


def _rescale_to_defined(mean: jax.Array, undefined: Any) -> jax.Array:
    return jnp.where(undefined < 1 - 1e-6, mean / (1 - undefined), jnp.nan)


class _Moments(NamedTuple):
    """Moments of soft decisions over devices.

    Attributes:
      devices: `[]` number of devices.
      mean: `[K, B]` their mean soft decision.
      squares: `[B]` sum of their squared distances from that mean.
    """

    devices: jax.Array
    mean: jax.Array
    squares: jax.Array

    def add(self, s: jax.Array, weights: jax.Array) -> _Moments:
        """Add the soft decisions `[n, K, B]` of models that stand for `weights` `[n]` devices.

        This is the pairwise update of Chan, Golub and LeVeque, which stays accurate when the devices nearly agree.
        """

        def sum_devices(x: jax.Array) -> jax.Array:
            factors = expand_like(weights, x)
            return jnp.where(factors > 0, factors * x, 0).sum(0)

        added = weights.sum()
        count = self.devices + added
        mean = sum_devices(s) / jnp.maximum(added, 1)
        share = added / jnp.maximum(count, 1)
        shift = mean - self.mean
        within = sum_devices(jnp.square(s - mean).sum(1))
        between = self.devices * share * jnp.square(shift).sum(0)
        return _Moments(count, self.mean + share * shift, self.squares + within + between)

    def add_by_shard(self, s: jax.Array, weights: jax.Array) -> _Moments:
        """Add each shard's models to its own row of the moments `[S, …]`, so that no shard waits for another."""

        def add(_: tuple, moments: _Moments, s: jax.Array, weights: jax.Array) -> _Moments:
            return jax.vmap(_Moments.add, (0, None, None))(moments, s, weights)

        return sharding.map_padded_shards(add, (), self, s, weights)

    def merge(self, stacked: _Moments) -> _Moments:
        """Add the moments `[S, …]` of several sets of devices."""
        merged = self.add(stacked.mean, stacked.devices)
        return merged._replace(squares=merged.squares + stacked.squares.sum(0))


def _evaluate_on_test_and_reference(
    scorer: Scorer,
    blocks: DeviceBlocks,
    problem: Problem,
    scored: jax.Array | None,
    weights: jax.Array | None,
    is_sampled: bool,
) -> Measures:
    """Compute the scores on the test set and the disagreement, for which the reference set may be a small sample."""
    sums_by_shard = sharding.spans_shards() and any(group.count > 1 for group in blocks.groups)
    add_moments = _Moments.add_by_shard if sums_by_shard else _Moments.add

    def examine(x: jax.Array, rows: jax.Array, is_test: jax.Array, is_shared: jax.Array) -> Measures:
        y = problem.y_test[rows]

        def examine_devices(moments: _Moments, predict: Predict, counts: jax.Array) -> tuple[_Moments, dict[str, Any]]:
            s, scores, further = scorer.assess(predict, x, y)
            s = s.mT  # `[n, K, B]`, because only the examples fill a CPU's vector units
            scores = jnp.where(is_test, scores, 0)
            return add_moments(moments, s, counts), {
                "score": scores.sum(-1),
                "finite": jnp.sum(s**2, axis=(1, 2)),  # a NaN or an infinity survives the sum over the blocks
                "balanced_score": None if weights is None else (scores * weights[rows]).sum(-1),
                "own_scores": {name: jnp.where(is_test, values, 0).sum(-1) for name, values in further.items()},
            }

        # A loop needs the final shape of its carry; a single block reaches that shape by broadcasting.
        outputs = 1
        if not blocks.is_single:
            outputs = jax.eval_shape(partial(scorer.assess, blocks.groups[0].select(0)), x, y)[0].shape[-1]
        empty = _Moments(jnp.zeros(()), jnp.zeros((outputs, len(x))), jnp.zeros(len(x)))
        if sums_by_shard:
            stacked = jax.tree.map(lambda leaf: jax.lax.broadcast(leaf, (sharding.shard_count(),)), empty)
            stacked, sums = blocks.scan(examine_devices, stacked, scored)
            moments = empty.merge(stacked)
        else:
            moments, sums = blocks.scan(examine_devices, empty, scored)
        return Measures(
            ensemble_score=jnp.where(is_test, scorer.task.measure(moments.mean.T, y), 0).sum(),
            disagreement=jnp.where(is_shared, moments.squares / moments.devices, 0).sum(),
            **sums,
        )

    tests = problem.x_test.shape[0]
    if scorer.has_joint_loss:
        sums = _sum_without_padding(examine, problem)
    else:
        sums = _sum_over_examples(examine, problem, blocks.choose_example_block(problem.x_test), is_sampled)
    measures = Measures(
        score=mask_unscored(sums.score / tests, scored),
        ensemble_score=sums.ensemble_score / tests,
        disagreement=sums.disagreement / (problem.reference.shape[0] or tests),
        finite=jnp.isfinite(sums.finite + sums.score),
        balanced_score=None if sums.balanced_score is None else mask_unscored(sums.balanced_score, scored),
        own_scores={name: total / tests for name, total in sums.own_scores.items()},
    )
    if not scorer.task.has_decisions:
        measures = measures._replace(disagreement=jnp.full((), jnp.nan))
    return measures


def _add_extra_scores(
    measures: Measures, scorer: Scorer, blocks: DeviceBlocks, extra_test: tuple, scored: jax.Array | None
) -> Measures:
    """Add the scores of all devices on the extra test set `(x, y)`."""
    score_examples = partial(_score_examples, scorer)
    if scorer.has_joint_loss:
        score, further = blocks.map(lambda predict: _average_minibatches(partial(score_examples, predict), *extra_test))
    else:
        score, further = blocks.average(score_examples, *extra_test)
    own_scores = {f"{name}_extra": values for name, values in further.items()}
    return measures._replace(
        finite=measures.finite & jnp.isfinite(score),
        extra_score=mask_unscored(score, scored),
        own_scores=measures.own_scores | own_scores,
    )


def _add_local_scores(
    measures: Measures, scorer: Scorer, blocks: DeviceBlocks, private_test: tuple, scored: jax.Array | None
) -> Measures:
    """Add the score of each device on its own examples among the local test sets `(x, y, holders)`."""
    x, y, holders = private_test
    devices = len(measures.score)
    scores, further = blocks.map_held(partial(_score_examples, scorer), holders, x, y)
    total, count = _sum_by_holder(scores, holders, devices)
    own_scores = {f"{name}_private": _sum_by_holder(further[name], holders, devices)[0] / count for name in further}
    # These blocks mix the examples of several devices, so `set_scores` replaces the values of a joint loss.
    return measures._replace(
        finite=measures.finite & (scorer.has_joint_loss or jnp.isfinite(total)),
        private_score=mask_unscored(total / count, scored),
        private_measures=scores,
        own_scores=measures.own_scores | own_scores,
    )


def _sum_over_examples(examine: Callable[..., Measures], problem: Problem, block: int, packs: bool) -> Measures:
    """Add up `examine(x, rows, is_test, is_shared)` over the blocks of the test set and of the reference set.

    One loop covers both sets, so the models are compiled once. The masks `[B]` say which examples count for the scores
    and for the disagreement, and `rows` are the examples' positions in the test set. If `packs` is true, the two sets
    may share a block, and the blocks shrink until they have hardly any padding.
    """
    test, reference = problem.x_test, problem.reference
    tests = test.shape[0]
    references = reference.shape[0]
    first = math.ceil(tests / block) * block  # position at which the reference set begins
    are_alike = (test.shape[1:], test.dtype) == (reference.shape[1:], reference.dtype)  # texts may differ in length
    if packs and are_alike:
        first = tests
        count = math.ceil((tests + references) / block)
        block = min(block, sharding.VECTOR * math.ceil((tests + references) / count / sharding.VECTOR))

    def examine_block(take: Callable[[jax.Array], jax.Array], start: jax.Array) -> Measures:
        places = start + jnp.arange(block)
        is_shared = (first <= places) & (places < first + references) if references else places < tests
        return examine(take(places), places % tests, places < tests, is_shared)

    def add_up(take: Callable[[jax.Array], jax.Array], start: int, stop: int) -> Measures:
        # With `jit`, the loop reuses the trace that finds the shapes.
        examine_at = jax.jit(partial(examine_block, take), inline=True)
        starts = np.arange(start, stop, block)
        if not packs:  # the running sum below compiles faster, but would change the last bits of stored work
            return jax.tree.map(lambda leaf: leaf.sum(0), jax.lax.map(examine_at, starts))
        zeros = jax.tree.map(jnp.zeros_like, jax.eval_shape(examine_at, starts[0]))
        return jax.lax.scan(lambda sums, at: (jax.tree.map(jnp.add, sums, examine_at(at)), None), zeros, starts)[0]

    # The last block of a set is filled up with its first examples, which the masks leave out.
    def take_test(places: jax.Array) -> jax.Array:
        return test[places % tests]

    def take_reference(places: jax.Array) -> jax.Array:
        return reference[(places - first) % references]

    def take_either(places: jax.Array) -> jax.Array:
        x = take_test(places)
        return jnp.where(expand_like(places < first, x), x, take_reference(places))

    if not references:
        return add_up(take_test, 0, tests)
    if not are_alike:
        return jax.tree.map(jnp.add, add_up(take_test, 0, tests), add_up(take_reference, first, first + references))
    return add_up(take_either, 0, first + references)


def _sum_without_padding(examine: Callable[..., Measures], problem: Problem) -> Measures:
    """Do the work of `_sum_over_examples` in the minibatches that a joint loss needs."""
    tests = problem.x_test.shape[0]
    references = problem.reference.shape[0]
    sums = _sum_minibatches(lambda rows: examine(problem.x_test[rows], rows, True, not references), tests)
    if not references:
        return sums
    shared = _sum_minibatches(lambda rows: examine(problem.reference[rows], rows % tests, False, True), references)
    return jax.tree.map(jnp.add, sums, shared)


def _sum_minibatches(function: Callable[[jax.Array], Any], size: int) -> Any:
    """Add up `function(rows)` over the minibatches of `divide_test_set(size)`."""
    start = divide_test_set(size)[-1].start
    total = function(jnp.arange(start, size))
    if not start:
        return total
    sums = jax.lax.map(function, jnp.arange(start).reshape(-1, TEST_MINIBATCH))
    return jax.tree.map(lambda last, rest: last + rest.sum(0), total, sums)


def _average_minibatches(score_examples: Callable, x: Any, y: Any) -> Any:
    """Average `score_examples(x, y) → […, B]` over the examples, in the minibatches that a joint loss needs."""
    size = x.shape[0]

    def contribute(rows: jax.Array) -> Any:
        return jax.tree.map(lambda scores: scores.sum(-1) / size, score_examples(x[rows], y[rows]))

    return _sum_minibatches(contribute, size)


def class_weights(y: Any) -> Any:
    """Return a weight for each label in `y` `[T]`, such that all classes have the same total weight.

    The weights sum to 1. For regression targets, the result is `None`. If `y` is a `jax.ShapeDtypeStruct`, so is the
    result.
    """
    if infer_task(y) is not CLASSIFICATION:
        return None
    if isinstance(y, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct(y.shape, working_dtype())
    _, label, counts = np.unique(sharding.to_host(y), return_inverse=True, return_counts=True)
    return (1 / (len(counts) * counts[label])).astype(working_dtype())


def mask_unscored(scores: jax.Array, scored: jax.Array | None) -> jax.Array:
    """Replace the scores `[N]` of devices that are not `scored` by NaN."""
    return scores if scored is None else jnp.where(scored, scores, jnp.nan)


def score_local_test_sets(
    predict: Callable[[jax.Array], jax.Array],
    devices: int,
    x: jax.Array,
    y: jax.Array,
    holders: jax.Array,
    *,
    scorer: Scorer | None = None,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Score each device on the examples that it holds.

    Args:
      predict: `x [B, …] → [N, B, K]` soft decisions.
      devices: number of devices `N`.
      x: `[P, …]` inputs.
      y: `[P]` or `[P, K]` targets.
      holders: `[P]` device that holds each example.
      scorer: how predictions are scored; by default, with the metric of the targets' task.

    Returns:
      Each device's sum of scores `[N]`, each device's number of examples `[N]`, and each example's score `[P]`.
    """
    scorer = scorer or Scorer(infer_task(y))
    blocks = divide_devices(predict, devices, x, num_outputs=scorer.num_outputs)
    scores, further = blocks.map_held(partial(_score_examples, scorer), holders, x, y)
    total, count = _sum_by_holder(scores, holders, devices)
    if (undefined := further.get(UNDEFINED + scorer.task.metric)) is not None:
        count -= _sum_by_holder(undefined, holders, devices)[0]
    return total, count, scores


def _score_examples(
    scorer: Scorer, predict: Predict, x: jax.Array, y: jax.Array
) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Return the main score `[n, B]` and the further scores of some models on some examples."""
    return scorer.assess(predict, x, y)[1:]


def _sum_by_holder(scores: jax.Array, holders: jax.Array, devices: int) -> tuple[jax.Array, jax.Array]:
    """Return each device's sum `[N]` of the `scores` `[P]` of its examples, and its number of examples."""
    total, count = (jax.ops.segment_sum(x, holders, devices) for x in (scores, jnp.ones_like(scores)))
    return total, count


def additional_scores(measures: Measures, problem: Problem) -> dict[str, np.ndarray]:
    """Return additional scores `[N]` of the devices by name: `balanced_accuracy` for classification, otherwise `r2`.

    With `Problem.private_test`, there are also `balanced_accuracy_private` or `r2_private`, on the local test sets.
    With `Problem.extra_test`, there is `accuracy_extra` or `mse_extra`. The definitions are those of
    `balanced_accuracy_score` and `r2_score` in scikit-learn; multiple regression targets give a single `R²`, as with
    `multioutput="variance_weighted"`. A score is NaN for a Byzantine device and for a device without enough examples.
    A user's loss and metrics follow these scores.
    """
    further = {name: np.asarray(score, np.float64) for name, score in measures.own_scores.items()}
    if infer_task(problem.y_test) is not OWN_TASK:
        return _compute_standard_scores(measures, problem) | further
    if measures.extra_score is not None:
        further[f"{OWN_TASK.metric}_extra"] = np.asarray(measures.extra_score, np.float64)
    return further


def _compute_standard_scores(measures: Measures, problem: Problem) -> dict[str, np.ndarray]:
    score = np.asarray(measures.score, np.float64)
    scores: dict[str, np.ndarray] = {}
    if measures.balanced_score is None:
        y = sharding.to_host(problem.y_test)
        scores["r2"] = _r2_score(score, y, np.zeros(len(y), int), 1)
    else:
        balanced_score = np.asarray(measures.balanced_score, np.float64)
        scores["balanced_accuracy"] = np.minimum(balanced_score, 1)  # the rounded weights can add up to more
    if measures.extra_score is not None:
        scores[f"{infer_task(problem.y_test).metric}_extra"] = np.asarray(measures.extra_score, np.float64)
    if measures.private_score is None or problem.private_test is None:
        return scores
    private_score = np.asarray(measures.private_score, np.float64)
    _, y, holders = map(sharding.to_host, problem.private_test)
    if "r2" in scores:
        return scores | {"r2_private": _r2_score(private_score, y, holders, len(private_score))}
    balanced = _balanced_accuracy(np.asarray(measures.private_measures), y, holders, len(private_score))
    return scores | {"balanced_accuracy_private": np.where(np.isnan(private_score), np.nan, balanced)}


def _balanced_accuracy(correct: np.ndarray, y: np.ndarray, holders: np.ndarray, devices: int) -> np.ndarray:
    """Compute each device's balanced accuracy: the mean recall over the classes in its local test set."""
    classes = y.max() + 1
    group = holders * classes + y
    shape = (devices, classes)
    count = np.bincount(group, minlength=devices * classes).reshape(shape)
    recall = np.bincount(group, correct, devices * classes).reshape(shape) / count.clip(1)
    present = np.sum(count > 0, axis=1)
    return np.where(present > 0, recall.sum(1) / present.clip(1), np.nan)


def _r2_score(errors: np.ndarray, y: np.ndarray, holders: np.ndarray, devices: int) -> np.ndarray:
    """Compute each device's `R²` from its mean squared error (`errors`) and the targets `y` `[M, K]` that it holds."""
    origin = np.zeros((devices, y.shape[1]))
    origin[holders] = y  # shift by one target of each device, so that constant targets have a variance of exactly 0
    count = np.bincount(holders, minlength=devices)
    moments = [
        [np.bincount(holders, column**power, devices) / count.clip(1) for column in (y - origin[holders]).T]
        for power in (1, 2)
    ]
    variance = np.sum(moments[1] - np.square(moments[0]), axis=0)
    # As in scikit-learn, constant targets give 1 if they are predicted exactly, and otherwise 0.
    unexplained = np.where(variance > 0, errors / np.where(variance > 0, variance, 1), errors > 0)
    return np.where((count > 1) & ~np.isnan(errors), 1 - unexplained, np.nan)
