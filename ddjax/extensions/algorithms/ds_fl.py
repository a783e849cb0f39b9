"""DS-FL: devices learn from the sharpened mean of their soft decisions on public examples."""

import functools
import math
from typing import Any

import jax

from ddjax.algorithms.preferences import ONE_EPOCH
from ddjax.algorithms.registry import ALGORITHMS, WITH_SERVER, AlgorithmEntry, DataSize, Preference
from ddjax.algorithms.weaknesses import (
    warn_of_fewer_than_two_bits,
    warn_of_public_statistics,
    warn_of_short_local_training,
)
from ddjax.errors import check_number
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import MIN_TEMPERATURE, Population
from ddjax.learning.reference_phase import check_logit_training, soft_cross_entropy
from ddjax.learning.tasks import map_positions
from ddjax.mixing import Compressor
from ddjax.settings.fields import Role, distillation_setting
from ddjax.types import Algorithm, DevicesState, Problem


def ds_fl(
    population: Population,
    *,
    reference_batch_size: int,
    distillation_epochs: int = 1,
    sharpening_temperature: float = 0.1,
    compressor: Compressor | None = None,
) -> Algorithm:
    """DS-FL with entropy reduction aggregation (Itahara et al., IEEE TMC 2021, algorithm 1).

    In a round, devices take their local steps and send their soft decisions `s_n` on `b` public examples. The server
    sends back `z = softmax(s̄ / T)`, where `s̄` is the mean of the soft decisions. According to the paper, the mean
    over devices with non-IID data has too much entropy; a small `T` reduces the entropy of the targets. The devices
    then train on these public examples to minimize the cross-entropy `−Σ z log softmax(f_n)`, where `f_n` are a
    device's logits. Soft decisions are computed at temperature 1, in evaluation mode.

    In the paper, the server also trains its own model on `z`. The devices do not depend on that model, so it is left
    out. We know of no code by the authors.

    Args:
      population: the devices; their architectures may differ.
      reference_batch_size: `b`, number of public examples drawn without replacement in each round.
      distillation_epochs: number of epochs for which devices train on these examples in each round.
      sharpening_temperature: `T`, the temperature of the targets.
      compressor: compression of the messages in both directions, without error feedback.

    Raises:
      InputError: `T` is below `learning.MIN_TEMPERATURE`.

    Examples:
      >>> algorithm = ddjax.ds_fl(population, reference_batch_size=32)
      >>> algorithm.message_bytes(problem).down  # 32 soft decisions over 10 classes
      {'sharpened mean': 1280}
    """
    check_number("sharpening_temperature", sharpening_temperature, MIN_TEMPERATURE)
    task = population.groups[0].learner.task
    softmax = functools.partial(map_positions, task, jax.nn.softmax)

    def step(state: DevicesState, net: ProtocolOperations) -> None:
        net.train()
        mean = net.upload(softmax(net.predict(logits=True)), name="soft decisions")
        targets = net.broadcast(softmax(mean / sharpening_temperature), name="sharpened mean")
        net.distill(targets, soft_cross_entropy, distillation_epochs)

    def check(problem: Problem) -> None:
        check_logit_training(population, problem, "ds_fl", reference_batch_size)

    return build_protocol(Setup(population, compressor, reference_batch_size), step, check=check)


def _choose_temperature(settings: Any, data: DataSize) -> float:
    """Return a temperature that falls with the number of classes `K`, from the paper's 0.1 for ten classes.

    Sharpening multiplies a small bias toward one class by `1 / (K T)`. Clipped steps are too weak to remove such a
    bias, so with DP-SGD, this factor is at most ½.
    """
    temperature = float(f"{0.1 / math.log10(max(data.classes, 10)) ** 2:.1g}")
    return max(temperature, float(f"{2 / data.classes:.2g}")) if settings.epsilon and data.classes else temperature


def _warn_of_flat_targets(run: Any) -> str:
    """Warn if a certain soft decision keeps too little probability after sharpening."""
    classes = run.population.groups[0].learner.task.width or run.facts["outputs"]
    temperature = run.record.sharpening_temperature
    default = _choose_temperature(run.record, DataSize(classes))
    if temperature <= default or (classes - 1) * math.exp(-0.5 / temperature) <= 0.5:
        return ""
    return (
        f"with {classes:,} classes, --sharpening_temperature={temperature:g} flattens the targets of ds_fl instead of "
        f"sharpening them; try {default}"
    )


_SETTINGS = "reference_batch_size", "distillation_epochs", "sharpening_temperature", "compressor"
SETTINGS = {
    "sharpening_temperature": distillation_setting(
        0.1,
        "Softmax temperature with which the server sharpens the mean soft decision.",
        role=Role.HYPERPARAMETER,
        minimum=MIN_TEMPERATURE,
    ),
}
ALGORITHMS.add(
    AlgorithmEntry(
        "ds_fl",
        ds_fl,
        settings={name: name for name in _SETTINGS},
        uses=(*WITH_SERVER, "position_mask"),
        sends="soft_decisions",
        contents={
            "soft decisions": "{batch} {decisions}",
            "sharpened mean": "the sharpened mean of {batch} {decisions}",
        },
        traits={"staged"},
        title="DS-FL",
        recommended={"local_epochs": 5, "distillation_epochs": 5, "reference_batch_size": 1000},
        prefers={
            "local_epochs": ONE_EPOCH,
            "sharpening_temperature": Preference(
                _choose_temperature, "it suits the number of classes and the private steps"
            ),
        },
        warnings=(
            _warn_of_flat_targets,
            warn_of_short_local_training,
            warn_of_public_statistics,
            warn_of_fewer_than_two_bits,
        ),
    )
)
