"""Descriptions of a run's communication: its messages and its faults."""

import math
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from ddjax.algorithms.consensus.gathering import ANSWER
from ddjax.algorithms.variants import UNCOMPRESSED_KINDS
from ddjax.experiments.construction.experiment import Experiment
from ddjax.learning.draws import count_from_fraction
from ddjax.mixing import MIXERS
from ddjax.mixing.messages import EXTRA, MASK, ROW, Message
from ddjax.mixing.registry import FAULTS
from ddjax.settings.parameters import setting_fields
from ddjax.simulation.accounting import LOST
from ddjax.text import format_bytes, format_count
from ddjax.types import MISSED, Traffic, working_dtype

_PARTS = {
    ROW: "per sent row of {value}",
    MASK: "a bit per row, which says whether that row of {value} is sent",
    EXTRA: "counted once for each byte beyond the whole bytes of the rows of {value}",
}
_DIRECTIONS = {"peer": "to a neighbour", "up": "to the server", "down": "from the server"}


def fault_lines(experiment: Experiment) -> Iterator[str]:
    """Yield one line that lists the simulated faults, if there are any.

    For rates that are drawn per device or per link, the line gives their mean and range.
    """
    settings = experiment.record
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
                first = network.inner.at_round(jax.random.key(0), 0).sent
                rates = np.asarray(network.find_link_rates(first))[np.asarray(first.links()) != 0]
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
    list_records = experiment.algorithm.list_messages
    records = list_records(experiment.problem) if list_records else Traffic()
    for direction, text in _DIRECTIONS.items():
        for kind, size in getattr(messages, direction).items():
            if kind.startswith(LOST):
                continue
            record = getattr(records, direction).get(kind)
            if record:
                content = _describe_record(experiment, record, batch)
            else:
                content = _describe_kind(experiment, direction, kind, batch)
            if not (record and record.form in _PARTS):
                content += f"; {compare_with_model_size(size, model)}"
            yield f"message    {_format_message_size(size)} {text}: {content}"


def _format_message_size(count: int) -> str:
    return format_count(count, "byte") + (f" ({format_bytes(count)})" if count >= 1000 else "")


def count_decisions(experiment: Experiment) -> int:
    """Return the number of values in the soft decision on one example."""
    shape = experiment.customization.shape
    return experiment.facts["outputs"] if shape is None else math.prod(shape)


def _list_contents(experiment: Experiment, batch: int) -> dict[str, str]:
    """Return kind of message → the algorithm's phrase for what it holds."""
    entry = experiment.record.entry
    task = experiment.population.groups[0].learner.task
    outputs = task.width or experiment.facts["outputs"]
    positions = count_decisions(experiment) // outputs if task.width else 1
    places = f" at {positions:,} positions" if positions > 1 else ""
    words = {
        "batch": f"{batch:,}",
        "reference": f"{len(experiment.problem.reference):,}",
        "outputs": f"{outputs:,}",
        "decisions": f"soft decisions of {outputs:,} classes{places}" if task.has_logits else "predictions",
        "logits": f"logits of {outputs:,} classes{places}" if task.has_logits else "predictions",
    }
    quantity = "{batch} {decisions}" if entry.mixes == "soft_decisions" else entry.mixes
    texts = {"value": quantity or "value"} | dict(entry.contents)
    return {name: text.format(**words) for name, text in texts.items()}


def _describe_record(experiment: Experiment, message: Message, batch: int) -> str:
    settings = experiment.record
    forms = {**MIXERS.parse(settings.mixing).entry.contents, **_PARTS, ANSWER: "the reply to {value}"}
    content = _list_contents(experiment, batch).get(message.content, message.content)
    text = forms.get(message.form, "{value}").format(value=content)
    return text + _name_compressor(settings.compressor if message.compressor is None else message.compressor)


def _describe_kind(experiment: Experiment, direction: str, kind: str, batch: int) -> str:
    """Describe a message of an algorithm that declares only its sizes."""
    settings = experiment.record
    entry = settings.entry
    sizes: Traffic = experiment.simulation.message_bytes
    size = getattr(sizes, direction)[kind]
    # The server sends the uncompressed value if some devices missed its last reply.
    is_compressed = direction != "down" or size <= sizes.up.get(kind, size)
    name = kind.removeprefix(MISSED)
    contents = _list_contents(experiment, batch)
    forms = MIXERS.parse(settings.mixing).entry.contents
    compressor = settings.compressor
    if settings.parameters_every:
        text = f"{name}, every {format_count(settings.parameters_every, 'round').removeprefix('1 ')}"
        compressor = settings.parameter_compressor
    elif entry.mixes and name in forms and (name == "value" or name not in entry.contents):
        text = forms[name].format(value=contents["value"])
    else:
        text = contents.get(name, name)
        is_compressed &= "compressor" in entry.taken and name not in UNCOMPRESSED_KINDS
    if is_compressed:
        text += _name_compressor(compressor)
    return text + (", for each round that a returning device has missed" if kind.startswith(MISSED) else "")


def _name_compressor(spec: str) -> str:
    return "" if spec in ("", "identity") else f", compressed by {spec}"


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
