"""Check 6: four times the devices and examples take about four times the memory. Nothing is trained or timed."""

import json
import math
import re
import tracemalloc

import numpy as np
import pytest
from testlib.samples import sample
from testlib.tiny_runs import NEEDS, distinct_algorithms

import ddjax
from ddjax.data import PARTITIONS
from ddjax.experiments import build
from ddjax.mixing import COMPRESSORS, MIXERS
from ddjax.networks import TOPOLOGIES

SIZES = 1024, 4096
MOST_GROWTH = 8  # between 4 for linear and 16 for quadratic growth
# Arguments of entries, by their names; `{degree}` and `{radius}` keep the number of neighbours constant.
ARGUMENTS = {
    "erdos_renyi": "{degree}",
    "fresh_erdos_renyi": "{degree}",
    "random_geometric": "{radius}",
    "watts_strogatz": "4:0.1",
    "alternating": "ring+torus",
    "trimmed_mean": "1",
    "per_layer": "top_k:0.5",
    "top_classes": "2 algorithm=distillation",
    **dict.fromkeys(("top_k", "random_k"), "0.5"),
}
# What is quadratic, and why. A case is excused if it has all words of a key.
QUADRATIC = {
    "algorithm=kt_pfl": "the server learns a weight for each pair of devices",
    "algorithm=fedavg mixing=krum": "the server compares all pairs of messages",
    "mixing=adaptive topology=random_matching": "a device remembers each device that it has met",
    "link_rates=1:1 topology=random_matching": "each pair of devices has a rate of its own",
    "topology=complete message_loss=0.1": "each link fails on its own",
    "topology=complete mixing=gossip": "any pair may exchange a message, and each link has its count",
    "topology=complete mixing=median": "each device sorts the messages of all others",
}


def name_entries(setting, registry):
    """Yield a case for each built-in entry that needs no file."""
    for name, entry in registry.own.items():
        required = [argument for argument in entry.arguments if not argument.optional]
        if not any(argument.name == "FILE" for argument in required):
            arguments = ARGUMENTS.get(name, ":".join("4" for _ in required))
            yield f"{setting}={name}:{arguments}".removesuffix(":")


def list_cases():
    conditions = ["clock=phones", "message_loss=0.1", "participation=0.5", "churn=5:5", "link_rates=1:1"]
    graphs = ["ring", "random_matching", "fresh_erdos_renyi:{degree}"]
    skewed = ["local_epochs=1", "batch_size=0", "private_test=0.2", "clock=phones", "byzantine=label_flip:0.25"]
    skewed += ["algorithm=fedavg participation=0.1 local_epochs=1", "dataset=regression", "logit_adjustment=1"]
    cases = [
        *name_entries("topology", TOPOLOGIES),
        *name_entries("partition", PARTITIONS),
        *(f"{case} topology=torus" for case in name_entries("mixing", MIXERS)),
        *name_entries("compressor", COMPRESSORS),
        *(f"algorithm={name} shares=skewed" for name in distinct_algorithms()),
        *(f"{condition} shares=skewed" for condition in skewed),
        *(f"{condition} topology={graph}" for condition in conditions[:4] for graph in graphs),
        *(f"algorithm={name} topology=complete" for name in ("distillation", "choco", "push_sum", "fedct", "extra")),
        "link_rates=1:1",
        "clock=phones topology=complete",
        "mixing=adaptive topology=star",
        "mixing=median topology=fresh_random_regular:4",
        "eval_devices=16 private_test=0.2",
        "algorithm=distillation models=mlp_2:{half}+linear:{half} parameters_every=2",
    ]
    return [*dict.fromkeys([*cases, *QUADRATIC])]


def parse_case(case, devices):
    words = case.format(degree=14 / devices, radius=(6 / devices) ** 0.5, half=devices // 2).split()
    given = dict(word.split("=") for word in words)
    given |= {name: json.loads(x) for name, x in given.items() if re.fullmatch(r"[\d.]+", x)}
    settings = {"algorithm": "dsgd", "models": "mlp_2", "devices": devices, "rounds": 2, "host_devices": 1}
    settings |= NEEDS.get(given.get("algorithm"), {}) | given
    rng = np.random.default_rng(0)
    x = rng.normal(size=(13 * devices, 4, 4)).astype(np.float32)
    y = x[:, 0, 0] if "regression" in settings.pop("dataset", "") else x[:, 0, :3].argmax(1)
    owner = np.arange(len(x)) % devices
    if settings.pop("shares", None):
        owner[6 * devices :] = 0
        settings["partition"] = "natural"
    if settings.get("partition", "").startswith("overlapping"):
        settings["examples_per_device"] = 12
    np.savez(f"{devices}.npz", x_train=x, y_train=y, x_test=x[:20] + 0.1, y_test=y[:20], owner=owner)
    return settings | {"dataset": f"{devices}.npz", "reference_size": 16}


def find_largest_array(lowered):
    shapes = set(re.findall(r"tensor<((?:\d+x)+)", lowered.as_text()))
    return max(math.prod(map(int, shape.split("x")[:-1])) for shape in shapes)


def measure(case, devices):
    """Return the numbers in the largest array of the rounds and of the evaluation, and the host's peak bytes."""
    settings = parse_case(case, devices)
    if not case.startswith(("algorithm=", "compressor=")):  # these hold no data, and tracing them would take long
        tracemalloc.start()
    try:
        simulation = build(**settings).simulation
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    return np.array([*(find_largest_array(simulation.lower(name)) for name in ("advance", "measure")), peak])


ALWAYS = (
    "topology=fresh_random_regular:4",
    "topology=fresh_erdos_renyi:{degree}",
    "clock=phones topology=complete",
    "mixing=adaptive topology=torus",
    "local_epochs=1 shares=skewed",
    "algorithm=kt_pfl",
)


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("case", sample(list_cases(), quick=0, slow=2, always=ALWAYS))
def test_memory_follows_links_and_examples(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    small, large = (measure(case, devices) for devices in SIZES)
    is_excused = any({*key.split()} <= {*case.split()} for key in QUADRATIC)
    assert (large > MOST_GROWTH * small).any() == is_excused, f"rounds, evaluation and host: {small} and {large}"


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"partition": "overlapping_iid", "examples_per_device": 10**6, "devices": 10**6}, "--examples_per_device"),
        ({"topology": "complete", "message_loss": 0.1}, "--topology"),
        ({"topology": "random_matching", "link_rates": "1:1"}, "--link_rates"),
    ],
)
def test_what_cannot_fit_is_refused_with_its_setting(settings, remedy):
    many = {"devices": 20_000, "partition": "overlapping_iid", "examples_per_device": 1}
    with pytest.raises(ddjax.InputError, match=f"exceed the limit.*{remedy}"):
        build(algorithm="dsgd", models="linear", host_devices=1, **many | settings)


@pytest.mark.slow
def test_a_protocol_reads_its_examples_if_devices_outnumber_them():
    def average_inputs(state, net):
        net.train()
        net.mix(net.problem.x[net.problem.private_indices].mean(1))

    def average_other_inputs(state, net):
        net.train()
        net.mix(net.problem.x[net.problem.private_indices[::-1]].mean(1))

    many = {"devices": 2000, "partition": "overlapping_iid", "examples_per_device": 2, "models": "linear"}
    declare = ddjax.protocol(reference="none", graph=True)
    assert build(**many, algorithm=declare(average_inputs)).simulation.message_bytes.peer.popitem()[1] == 4 * 64
    with pytest.raises(ddjax.InputError, match="device"):
        build(**many, algorithm=declare(average_other_inputs))
