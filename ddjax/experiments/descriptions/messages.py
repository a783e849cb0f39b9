"""Descriptions of a run's communication: its messages, its faults, and the cost of distributing the reference set."""

import math
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from ddjax.algorithms import CONSENSUS
from ddjax.algorithms.consensus.gathering import ANSWER, EXTRA, MASK, ROW, SentArray
from ddjax.algorithms.consensus.round import FURTHER_ARRAY
from ddjax.algorithms.methods.operations import COMPRESSED
from ddjax.algorithms.protocols.operations import EXACT
from ddjax.algorithms.variants import UNCOMPRESSED_KINDS
from ddjax.backend.unstable import open_program
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.factory import for_parameters
from ddjax.experiments.formatting.units import format_bytes
from ddjax.experiments.options.parameters import setting_fields
from ddjax.learning.draws import count_from_fraction
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.mixing.compression import get_variance, is_for_classes
from ddjax.mixing.predictions import ANSWER_BITS
from ddjax.mixing.registry import FAULTS
from ddjax.phrases import format_count
from ddjax.simulation import Simulation
from ddjax.simulation.accounting import LOST
from ddjax.types import MISSED, Traffic, working_dtype

_GATHERED = {
    ROW: "per sent row of {array}, {compression}",
    MASK: "a bit per example, which says whether its row of {array} is sent",
    EXTRA: "counted once for each byte that the compressor adds to the whole bytes of the rows of {array}",
    ANSWER: "uncompressed answer to {array}",
}
_DIRECTIONS = {"peer": "to a neighbour", "up": "to the server", "down": "from the server"}


def fault_lines(experiment: Experiment) -> Iterator[str]:
    """Yield one line that lists the simulated faults, if there are any.

    For rates that are drawn per device or per link, the line gives their mean and range.
    """
    settings = experiment.settings
    network: Any = experiment.topology.network  # `Faulty` if it has rates
    count = count_from_fraction(settings.participation, settings.devices)
    texts = []
    for name in (*FAULTS, "link_rates", "message_delay"):
        if (value := getattr(settings, name)) == setting_fields(settings)[name].default:
            continue
        detail = ""
        if name == "participation":
            detail = f" ({count} of {settings.devices:,} devices per round)"
        elif name in ("training_rates", "link_rates"):
            rates = getattr(network, name)
            if name == "link_rates":  # of the first graph
                rates = rates[np.asarray(network.inner.at_round(jax.random.key(0), 0).sent.links()) != 0]
            detail = f" (mean {rates.mean():.2g}, from {rates.min():.2g} to {rates.max():.2g})"
        texts.append(f"{name} {value}{detail}")
    if texts:
        yield f"faults     {', '.join(texts)}"


def message_lines(experiment: Experiment, batch: int) -> Iterator[str]:
    """Describe each kind of message in one line: bytes, direction, content, and size relative to the largest model.

    Args:
      experiment: the experiment.
      batch: number of reference examples per round.
    """
    messages: Traffic = experiment.simulation.message_bytes
    model = working_dtype().itemsize * max(experiment.population.parameter_counts())
    for direction, text in _DIRECTIONS.items():
        for kind, count in getattr(messages, direction).items():
            if kind.startswith(LOST):
                continue
            # The server sends the uncompressed value if some devices missed its last reply.
            uncompressed = direction == "down" and count > messages.up.get(kind, count)
            content = _describe_content(experiment, kind.removeprefix(MISSED), batch, not uncompressed)
            if uncompressed and experiment.resolved.entry.mixes == "soft_decisions" and kind == "mean":
                content += f", with at least {ANSWER_BITS} bits per number"
            if kind.startswith(MISSED):
                content += ", for each round that a returning device has missed"
            if kind.partition(FURTHER_ARRAY)[0] not in (ROW, MASK, EXTRA):  # which are only parts of a message
                content += f"; {compare_with_model_size(count, model)}"
            yield f"message    {_format_message_size(count)} {text}: {content}"


def _format_message_size(count: int) -> str:
    return format_count(count, "byte") + (f" ({format_bytes(count)})" if count >= 1000 else "")


def count_decisions(experiment: Experiment) -> int:
    """Return the number of values in the soft decision on one example."""
    shape = experiment.customization.shape
    return experiment.facts["outputs"] if shape is None else math.prod(shape)


def _describe_content(experiment: Experiment, kind: str, batch: int, compressed: bool) -> str:
    """Describe what a message of type `kind` contains, using the descriptions that the algorithm or mixer provides."""
    entry, settings, _ = experiment.resolved
    kind, _, number = kind.partition(FURTHER_ARRAY)
    mixing = MIXERS.parse(settings.mixing).entry
    mixed = bool(entry.mixes) and kind in mixing.contents and (kind == "value" or kind not in entry.contents)
    task = experiment.population.groups[0].learner.task
    outputs = task.width or experiment.facts["outputs"]
    classes = task.has_logits
    positions = count_decisions(experiment) // outputs if task.width else 1
    places = f" at {positions:,} positions" if positions > 1 else ""
    words = {
        "batch": f"{batch:,}",
        "reference": f"{len(experiment.problem.reference):,}",
        "outputs": f"{outputs:,}",
        "decisions": f"soft decisions of {outputs:,} classes{places}" if classes else "predictions",
        "logits": f"logits of {outputs:,} classes{places}" if classes else "predictions",
    }
    quantity = "{batch} {decisions}" if entry.mixes == "soft_decisions" else entry.mixes
    if not CONSENSUS.is_builtin(settings.consensus):
        quantity = f"array {number or 1} of {settings.consensus}, on {{batch}} reference examples"
        if array := _find_sent_array(experiment, number):
            compressed &= array.width == count_decisions(experiment) or not _compresses_classes(settings.compressor)
            compressed &= not array.exact_type
            if array.is_answer:
                quantity = f"the answer of {settings.consensus}, on {{batch}} reference examples"
                if compressed and settings.compressor and get_variance(COMPRESSORS.parse(settings.compressor).build()):
                    quantity += f", with at least {ANSWER_BITS} bits per number"
                    compressed = False
            if array.is_gathered and kind in _GATHERED:
                compression = (
                    f"compressed by {settings.compressor}" if compressed and settings.compressor else "uncompressed"
                )
                return _GATHERED[kind].format(
                    array=f"array {number or 1} of {settings.consensus}", compression=compression
                )
    texts = {"value": quantity or "value"} | dict(entry.contents)
    contents = {name: text.format(**words) for name, text in texts.items()}
    if mixed:
        quantity = entry.mixes
        text = mixing.contents[kind].format(value=contents["value"])
    elif settings.parameters_every:
        quantity = "parameters"
        text = f"{kind}, every {format_count(settings.parameters_every, 'round').removeprefix('1 ')}"
        settings = for_parameters(settings)
        mixing = MIXERS.parse(settings.mixing).entry
    else:
        quantity = ""
        text = contents.get(kind.removeprefix(EXACT), kind)
        compressed &= "compressor" in entry.taken and kind not in UNCOMPRESSED_KINDS and not kind.startswith(EXACT)
        if "method" in entry.traits:
            text = kind.removeprefix(COMPRESSED)
            compressed = kind.startswith(COMPRESSED)
    compressor = settings.compressor or mixing.usual.get(quantity, {}).get("compressor", "")
    return text + (f", compressed by {compressor}" if compressed and compressor not in ("", "identity") else "")


def _find_sent_array(experiment: Experiment, number: str) -> SentArray | None:
    """Return the array of the consensus rule that has this number in a kind of message; the first has none."""
    outline = experiment.algorithm.extras.get("_rule_outline")
    arrays = outline(experiment.problem).arrays if outline else ()
    return arrays[int(number or 1) - 1] if arrays else None


def _compresses_classes(spec: str) -> bool:
    return bool(spec) and is_for_classes(COMPRESSORS.parse(spec).build())


def compare_with_model_size(count: int, model: int) -> str:
    """Describe the size of a message (`count` bytes) relative to the size of the largest model (`model` bytes)."""
    ratio = float(f"{count / model:.2g}")
    if ratio == 1:
        return f"as large as the largest model, {format_bytes(model)}"
    if ratio > 1:
        return f"{ratio:,.12g} times the largest model, {format_bytes(model)}"
    if ratio >= 0.1 or not count:
        return f"{ratio:g} of the largest model, {format_bytes(model)}"
    return f"1/{model / count:,.0f} of the largest model, {format_bytes(model)}"


def reference_bytes(experiment: Experiment) -> int:
    """Count the bytes of the reference examples that all devices receive once, before the first round.

    Algorithms that do not use the reference set do not receive it.
    """
    receives = "reference_at_server" not in experiment.resolved.entry.traits and reads_reference(experiment.simulation)
    return experiment.facts["reference"]["bytes_to_distribute"] if receives else 0


def reads_reference(simulation: Simulation) -> bool:
    """Return whether the computation of a training round reads the reference set."""
    state, problem = jax.tree.map(lambda leaf: False, (simulation.shapes.state, simulation.problem))
    reference = jax.tree.map(lambda leaf: True, problem.reference)
    numbers = jax.tree.map(lambda leaf: False, simulation.hyperparameters)
    marks = [False, *jax.tree.leaves((state, problem._replace(reference=reference), numbers))]  # the first is the key
    program = open_program(simulation.traced)
    read = {id(variable) for equation in program.eqns for variable in equation.invars}
    return any(mark and id(variable) in read for mark, variable in zip(marks, program.invars, strict=True))
