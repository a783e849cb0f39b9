"""IDKD: during D-SGD, devices add public examples to their own data, with soft labels from confident neighbours."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from ddjax.algorithms import dsgd
from ddjax.algorithms.registry import ALGORITHMS, DETECTORS, MIXING, TRAINING, AlgorithmEntry
from ddjax.errors import check_number
from ddjax.learning import Population, round_keys, single_group
from ddjax.learning.draws import pad_with_own_example
from ddjax.learning.reference_phase import check_reference_training, map_devices, train_on_union
from ddjax.mixing import check_mixing
from ddjax.mixing.registry import ON_GRAPH
from ddjax.networks import NetworkRound, check_network
from ddjax.registry import ConfiguredEntry
from ddjax.settings.fields import Role, distillation_setting
from ddjax.types import Algorithm, Device, Info, Learner, Mixer, MixerState, Problem, Traffic, working_dtype

# A difference between two fractions that is below this number is a rounding error.
_ROUNDING = 1e-6


class State(NamedTuple):
    """State of IDKD between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: a `Device` for each group of devices with one architecture, stacked along a leading device axis.
      mixer: state of the mixer, the operation that combines the values of the devices.
      labels: `[N, R, K]` soft labels of the reference examples; 0 for examples without a label.
      taken: `[N, R]` bool, whether the device has a label for the reference example.
    """

    round: jax.Array
    devices: tuple[Device, ...]
    mixer: MixerState
    labels: jax.Array
    taken: jax.Array


class Detector(NamedTuple):
    """Rule by which a device detects the reference examples that resemble its own examples.

    Attributes:
      score: `(learner, device, x [B, …]) → [B]`, a score that is higher for a stronger resemblance.
      calibrated: whether each device computes its own threshold on the score with `roc_threshold`, instead of using a
        fixed threshold that the user sets.
    """

    score: Callable[[Learner, Device, jax.Array], jax.Array]
    calibrated: bool


def max_softmax_probability(learner: Learner, device: Device, x: jax.Array) -> jax.Array:
    """Compute the maximum softmax probability of each example."""
    return learner.predict(device, x).max(-1)


def energy_score(learner: Learner, device: Device, x: jax.Array) -> jax.Array:
    """Compute the negative energy `log Σ_k exp f_k` of the logits (Liu et al., NeurIPS 2020, at temperature 1)."""
    return jax.nn.logsumexp(learner.outputs(device.params, x), axis=-1)


DETECTORS.add(
    ConfiguredEntry(
        "msp",
        lambda: Detector(max_softmax_probability, False),
        settings={"confidence_threshold": "confidence_threshold"},
    )
)
DETECTORS.add(ConfiguredEntry("msp_roc", lambda: Detector(max_softmax_probability, True)))
DETECTORS.add(ConfiguredEntry("energy_roc", lambda: Detector(energy_score, True)))


def idkd(
    population: Population,
    mixer: Mixer,
    *,
    homogenize_after: int,
    detector: str = "msp",
    confidence_threshold: float = 0.98,
) -> Algorithm:
    """In-distribution knowledge distillation (Ravikumar, Saha, Aketi, Roy, TMLR 2024): D-SGD plus pseudo-labelled data.

    After `homogenize_after` rounds of `dsgd`, every device sends its soft decisions on the reference examples about
    which it is confident. Ideally, these examples come from the distribution of the device's own data. This exchange
    happens only once. A device labels an example by averaging the confident soft decisions of its neighbours and
    itself. From then on, the device draws its minibatches from its own examples and the labelled examples together.
    Each soft decision is sent as one number per class, together with the 4-byte index of its example.

    The `detector` selects the examples about which a device is confident:

    - `msp`: the examples whose maximum softmax probability `max_k s_n(x)_k` exceeds the threshold.
    - `msp_roc`: the same, but with a separate threshold for each device. This threshold separates the device's private
      examples from the reference examples as well as possible (`roc_threshold`).
    - `energy_roc`: like `msp_roc`, but with the score `log Σ_k exp f_n(x)_k`, where `f_n` are the logits.
      This score has no fixed scale, and hence no fixed threshold. The authors' code does not have this detector.

    The authors' code uses `msp` with the threshold 0.98. That code has a function to calibrate the threshold, but never
    calls it. If several devices label an example, the authors use the soft decision of only one neighbour: the one with
    the most examples of the predicted class. They renew the labels every five epochs during the last 60 of 300 epochs,
    and they run D-SGD with quasi-global momentum. Devices label the public examples in evaluation mode.

    Args:
      population: devices of one architecture.
      mixer: operation that mixes the parameters.
      homogenize_after: number of rounds of D-SGD before the labels are sent.
      detector: a name in `DETECTORS`.
      confidence_threshold: threshold of `msp`, in [0, 1].

    Raises:
      InputError: the devices have several architectures, `homogenize_after` is below 1, the detector is unknown, or the
        threshold is outside [0, 1].

    Examples:
      >>> algorithm = ddjax.idkd(population, ddjax.weighted_average(), homogenize_after=40)
      >>> algorithm.message_bytes(problem).peer  # a label: 10 numbers and an index, 4 bytes each
      {'value': 2600, 'soft label': 44}
    """
    single_group(population, "idkd")
    check_number("homogenize_after", homogenize_after, 1)
    check_number("confidence_threshold", confidence_threshold, maximum=1)
    score, calibrated = DETECTORS.parse(detector).build()
    base_algorithm = dsgd.dsgd(population, mixer)

    def init(key: jax.Array, problem: Problem) -> State:
        shape = population.size, problem.reference.shape[0]
        labels = jnp.zeros((*shape, population.outputs_count(problem)))
        initial = base_algorithm.init(key, problem)
        return State(initial.round, initial.devices, initial.mixer, labels, jnp.zeros(shape, bool))

    def in_distribution(devices: tuple[Device, ...], problem: Problem) -> jax.Array:
        """Return `[N, R]` bool, whether the score of each reference example reaches the device's `roc_threshold`."""

        def compare_scores(learner: Learner, shared: tuple, device: Device, n, indices, count):
            x, reference = shared
            private = score(learner, device, x[pad_with_own_example(indices, count)])
            public = score(learner, device, reference[:])
            return device, public >= roc_threshold(private, count, public)

        shared = (problem.x, problem.reference)
        private = (problem.private_indices, problem.private_counts)
        return map_devices(population, compare_scores, shared, devices, *private)[1]

    def homogenize(devices: tuple[Device, ...], problem: Problem, network: NetworkRound, state: State):
        s = population.predict(devices, problem.reference[:])
        confident = in_distribution(devices, problem) if calibrated else s.max(-1) > confidence_threshold
        uniform = network.received.uniform()
        # A device's weights are equal, so the product has two means over its neighbourhood: of `s * confident` and of
        # `confident`. Their ratio is the mean of `s` over the confident devices.
        means = uniform.product_with(
            jnp.concatenate([s * confident[..., None], confident[..., None].astype(s.dtype)], axis=-1)
        )
        labels = means[..., :-1]
        confident_fraction = means[..., -1:]
        labelled = confident_fraction[..., 0] > 0
        labels = jnp.where(labelled[..., None], labels / jnp.where(confident_fraction > 0, confident_fraction, 1), 0)
        return labels, labelled, network.sent.broadcasts(confident.sum(1, dtype=jnp.int32))

    def keep_labels(devices: tuple[Device, ...], problem: Problem, network: NetworkRound, state: State):
        return state.labels, state.taken, network.sent.broadcasts(0)

    def round(key: jax.Array, state: State, problem: Problem) -> tuple[State, Info]:
        keys = round_keys(key)
        network = problem.network.at_round(keys.graph, state.round)
        (devices,), phase = train_on_union(
            population, keys.train, state.round, state.devices, problem, state.labels, state.taken
        )
        params, mixer_state, sent = mixer.mix(keys.mix, devices.params, state.mixer, network)
        mixed = (devices._replace(params=params),)
        due = state.round + 1 == homogenize_after
        labels, labelled, label_messages = jax.lax.cond(due, homogenize, keep_labels, mixed, problem, network, state)
        sent = sent._replace(peer={**sent.peer, "soft label": label_messages})
        return State(state.round + 1, mixed, mixer_state, labels, labelled), Info(
            phase.loss, phase.distillation_loss, phase.steps, sent
        )

    def message_bytes(problem: Problem) -> Traffic:
        sizes = mixer.message_bytes(population.parameters, 1)
        label = population.outputs_count(problem) * working_dtype().itemsize + 4
        return sizes._replace(peer={**sizes.peer, "soft label": label})

    def check(problem: Problem) -> None:
        population.check(problem)
        check_reference_training(problem, "idkd", joins=population)
        check_mixing(mixer, problem.network)
        # Labels are sent over the graph even if the mixer does not use the graph.
        check_network(problem.network, "links")

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes, check)


def roc_threshold(private: jax.Array, count: jax.Array, public: jax.Array) -> jax.Array:
    """Find the threshold `t` that maximizes Youden's index, `P(private score ≥ t) − P(public score ≥ t)`.

    Args:
      private: `[n_max]` scores of the private examples, padded on the right.
      count: `[]` number of private scores without the padding.
      public: `[R]` scores of the public examples.

    Returns:
      `[]` the largest `t` that maximizes the index; infinity if the index is not positive at any threshold.
    """
    private = jnp.where(jnp.arange(len(private)) < count, private, -jnp.inf)
    thresholds = jnp.sort(jnp.concatenate([private, public]), descending=True)

    def fraction_above(scores: jax.Array, count: jax.Array | int) -> jax.Array:
        return (len(scores) - jnp.searchsorted(jnp.sort(scores), thresholds)) / count

    gain = fraction_above(private, count) - fraction_above(public, len(public))
    gain = jnp.where(jnp.isfinite(thresholds), gain, 0)  # excludes the padding
    best = (gain >= gain.max() - _ROUNDING).argmax()  # the first of the gains that are maximal up to rounding
    return jnp.where(gain.max() > _ROUNDING, thresholds[best], jnp.inf)


SETTINGS = {
    "homogenize_after": distillation_setting(
        500,
        "Rounds of D-SGD after which the devices of IDKD label the reference set.",
        unit="rounds",
        minimum=0,
        positive=True,
        if_too_late="{} would be the same as dsgd",
    ),
    "detector": distillation_setting(
        "msp",
        "Out-of-distribution detector by which a device picks the reference examples that it labels: maximum softmax "
        "probability (msp, msp_roc) or energy (energy_roc). The threshold is --confidence_threshold for msp; "
        "otherwise, it is the value that best separates the device's own examples from the reference examples.",
        registry=DETECTORS,
        selects=True,
    ),
    "confidence_threshold": distillation_setting(
        0.98,
        "A device labels a reference example if its maximum softmax probability exceeds this threshold.",
        role=Role.HYPERPARAMETER,
        minimum=0,
        maximum=1,
    ),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "idkd",
        idkd,
        settings={"homogenize_after": "homogenize_after", "detector": "detector"},
        uses=(*TRAINING, *MIXING, *ON_GRAPH),
        mixes="parameters",
        contents={"soft label": "soft label of one reference example, {outputs} classes"},
        traits={"soft_labels"},
        title="IDKD",
    )
)
