"""Warnings about settings that handicap the chosen algorithm, so that users do not unknowingly run a weak baseline."""

import math
from collections.abc import Iterator

import numpy as np

from ddjax.backend.sharding import to_host
from ddjax.experiments.construction.choco_steps import find_largest_model, probe_compressor
from ddjax.experiments.construction.experiment import Experiment
from ddjax.mixing import MIXERS
from ddjax.mixing.encoded import encoded
from ddjax.mixing.layers import find_layer
from ddjax.settings.usage import learns_from_reference
from ddjax.simulation import Evaluation

_LARGE_ERROR = 0.05  # relative squared error of a compressed message
_FEWEST_STEPS = 300  # per device, before which a low accuracy says nothing
_PROBED_NUMBERS = 2**22


def describe_weaknesses(experiment: Experiment) -> Iterator[str]:
    """Yield each warning about the algorithm that applies to the run."""
    general = (_warn_of_missing_error_feedback,)
    texts = (warn(experiment) for warn in (*experiment.record.entry.warnings, *general))
    yield from (f"weak setting: {text}" for text in texts if text)
    if learns_from_reference(experiment.record.entry):
        yield from experiment.facts["reference"].get("mismatches", ())


def _warn_of_missing_error_feedback(experiment: Experiment) -> str:
    """Warn if parameters are compressed with a large error, but without error feedback."""
    mixer = experiment.algorithm.mixers.get("parameters")
    layer = find_layer(mixer, "compression") if mixer else None
    may_send_other_arrays = "protocol" in experiment.record.entry.traits
    if not layer or layer.wrap is not encoded or may_send_other_arrays:
        return ""
    (compressor,) = layer.arguments
    if 1 - probe_compressor(compressor, find_largest_model(experiment.population)).contraction <= _LARGE_ERROR:
        return ""
    mixers = ", ".join(entry.name for entry in MIXERS.entries() if "compressor" in entry.settings.values())
    condition = "" if compressor.shrinks else ", if the compressor is contractive"
    return (
        f"{layer.inner.name} has no error feedback, so the compression of the parameters costs accuracy; these mixers "
        f"compensate for it{condition}: {mixers}"
    )


def describe_collapse(experiment: Experiment, last: Evaluation) -> str:
    """Return a warning if a trained classifier gains less than half as much over guessing as class means do.

    The means come from half of the test examples, but from no more than the devices hold, and classify the other half.
    This sign does not depend on the cause, and needs neither a second run nor earlier evaluations. Accuracies are
    balanced, so that a frequent class cannot hide a failure. Under label skew, a device that learns alone or keeps a
    personal model cannot know all classes; it is judged only by its local test set.
    """
    problem = experiment.problem
    is_too_short = last.steps < _FEWEST_STEPS * experiment.population.size
    if last.metric != "accuracy" or not last.bytes.total or is_too_short:
        return ""
    is_personal = "personal" in experiment.record.entry.traits
    accuracy = np.nanmean(last.further_scores.get("balanced_accuracy", last.score))
    labels = to_host(problem.y_test)
    sizes = np.bincount(labels)
    guess = 1 / np.count_nonzero(sizes)
    scores = [accuracy, last.ensemble_score - sizes.max() / len(labels) + guess]  # the gain of the ensemble counts, too
    if is_personal:
        if last.private_score is None:
            return ""
        scores.append(np.nanmean(last.further_scores.get("balanced_accuracy_private", last.private_score)))
    if 2 * max(scores) > 1 + guess or experiment.facts["inputs"]["tokens"] or problem.x_test.dtype.kind != "f":
        return ""
    count = min(len(labels), max(_PROBED_NUMBERS // math.prod(problem.x_test.shape[1:]), 2))
    rows = np.random.default_rng(0).permutation(len(labels))[:count]
    x = to_host(problem.x_test[rows]).reshape(count, -1)
    private_examples = int(to_host(problem.private_counts).sum())
    simple = _score_class_means(x, labels[rows], private_examples)
    if simple - guess < 0.2 or 2 * max(scores) > simple + guess:
        return ""
    settings = experiment.record
    suspect = f"--compressor={settings.compressor} suits it, and " if settings.compressor else ""
    return (
        f"{settings.algorithm} has failed to learn: its devices have a balanced accuracy of {accuracy:.2f}, whereas "
        f"the nearest class mean has {simple:.2f}; check whether {suspect}the learning rate is right"
    )


def _score_class_means(x: np.ndarray, labels: np.ndarray, most_examples: int) -> float:
    """Return the balanced accuracy on the odd rows of `x` `[M, D]` of the nearest class mean of even rows."""
    train = slice(0, 2 * most_examples, 2)
    classes = np.unique(labels[train])
    means = np.stack([x[train][labels[train] == label].mean(0) for label in classes])
    nearest = (2 * x[1::2] @ means.T - np.square(means).sum(1)).argmax(1)
    tested = labels[1::2]
    is_right = classes[nearest] == tested
    return float(np.mean([is_right[tested == label].mean() for label in np.unique(tested)]))
