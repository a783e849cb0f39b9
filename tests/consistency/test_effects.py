"""Check 2: every setting that a run accepts has an effect, or the run lists it as not used."""

import dataclasses
import functools

import jax
import pytest
from testlib.samples import sample, shuffle
from testlib.tiny_runs import base_settings, distinct_algorithms
from testlib.variations import CHECKED, FIELDS, find_difference, is_used, try_build, vary

from ddjax import InputError
from ddjax.algorithms import ALGORITHMS, CONSENSUS, DETECTORS
from ddjax.algorithms.registry import SENDING
from ddjax.data import PARTITIONS
from ddjax.experiments import build
from ddjax.learning import OPTIMIZERS
from ddjax.mixing import ATTACKS, MIXERS, AttackEntry
from ddjax.mixing.byzantine import PerReceiverAttack

# These settings act on the data, the models or the last evaluation, before or after any algorithm.
_GENERAL = {name for name in CHECKED if FIELDS[name].section in ("Data", "Run", "Output")} - {"reference_known"}
_GENERAL |= {"devices", "models", "weights", "activation", "precision", "clipping_norm", "personal_steps"}
# Accepted settings without an effect, with the reasons.
EXCEPTIONS = {
    (algorithm, "device_chunk"): "this execution strategy is for the local steps of several devices at a time"
    for algorithm in ("co_regularization", "corlsr", "fedasync")
}
# Algorithm and setting → further settings, without which the small runs of these tests leave no room for an effect.
CONTEXTS = {("ad_psgd", "device_chunk"): {"devices": 64, "examples_per_device": 2}}  # few devices train singly


@functools.lru_cache(maxsize=4)
def _build_once(keywords):
    return try_build(dict(keywords))


def is_ignored(algorithm, name, value=None, **context):
    """Return whether a run accepts another value of a setting, does not call it unused, and yet stays the same.

    A setting of training that changes only the evaluation counts as ignored, too.
    """
    first, second = vary(algorithm, name, **context)
    second |= {name: value} if value else {}
    if (algorithm, name) in EXCEPTIONS or not is_used(second, name):
        return False
    before = _build_once(tuple(first.items()))
    after = before and try_build(second, like=before)
    idle = ("",) if name in _GENERAL else ("", "evaluation")
    return bool(after) and find_difference(before, after) in idle


def list_cases():
    """Pair algorithms with settings; an algorithm that only presets another one skips what all algorithms share."""
    distinct = distinct_algorithms()
    for algorithm in ALGORITHMS.own:
        skipped = {*_GENERAL} if algorithm not in ("fedavg", "distillation", "centralized") else set()
        skipped |= set() if algorithm in distinct else {*SENDING, "link_rates", "device_chunk"}
        yield algorithm, [name for name in CHECKED if name not in skipped]


CASES = dict(list_cases())


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("algorithm", CASES)
def test_every_setting_of_an_algorithm_has_an_effect(algorithm):
    ignored = (name for name in CASES[algorithm] if is_ignored(algorithm, name, **CONTEXTS.get((algorithm, name), {})))
    assert not [*ignored]


def is_case(algorithm, name):
    return name in CASES[algorithm] and is_used(vary(algorithm, name)[1], name)


@functools.cache
def draw_algorithm(name):
    """Return a seeded choice among the algorithms that use a setting."""
    return next(algorithm for algorithm in shuffle(CASES, name) if is_case(algorithm, name))


@pytest.mark.parametrize("algorithm", sample(CASES, 3))
def test_a_sample_with_every_algorithm_and_every_setting_has_an_effect(algorithm):
    own = next(name for name in shuffle(CHECKED, algorithm) if is_case(algorithm, name))
    names = {own, *(name for name in CHECKED if draw_algorithm(name) == algorithm)}
    assert not [name for name in sorted(names) if is_ignored(algorithm, name)]


def _name_entries(registry):
    """Name each entry that needs no file, with 1 or a quarter for the arguments that it requires."""
    for entry in registry.own.values():
        required = [argument for argument in entry.arguments if not argument.optional]
        if all(argument.parse is not str for argument in required):
            yield ":".join([entry.name, *("0.25" if a.name == "FRACTION" else "1" for a in required)])


# Settings whose effect depends on the component that another setting chooses.
_OF_MIXERS = sorted({name for entry in MIXERS.own.values() for name in entry.names} - {*SENDING} | {"compressor"})
CHOICES = [
    *(("dsgd", "mixing", spec, _OF_MIXERS) for spec in _name_entries(MIXERS)),
    *(
        ("distillation", "consensus", spec, ["consensus_step_size", "consensus_step_size_schedule"])
        for spec in CONSENSUS.own
    ),
    *(("idkd", "detector", spec, ["confidence_threshold"]) for spec in DETECTORS.own),
    *(("local", "partition", spec, ["dirichlet_alpha"]) for spec in _name_entries(PARTITIONS)),
    *(("fedavg", "server_optimizer", spec, ["server_learning_rate", "server_epsilon"]) for spec in OPTIMIZERS.own),
    *(("local", "models", spec, ["activation"]) for spec in ("linear", "mlp", base_settings("fedbn")["models"])),
    ("dsgd", "epsilon", 8.0, ["delta"]),
]


@pytest.mark.parametrize(("algorithm", "chooser", "choice", "names"), sample(CHOICES, 3))
def test_the_settings_of_a_component_have_an_effect(algorithm, chooser, choice, names):
    assert not [name for name in names if is_ignored(algorithm, name, **{chooser: choice})]


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("algorithm", ["dsgd", "distillation", "fedavg", "fedmd"])
def test_every_attack_and_aggregation_rule_changes_the_program(algorithm):
    choices = [("byzantine", spec) for spec in _name_entries(ATTACKS)]
    # `row_average` differs from `average` only in the matrices that it accepts.
    choices += [("mixing", spec) for spec in _name_entries(MIXERS) if spec not in ("average", "row_average")]
    assert not [spec for name, spec in choices if is_ignored(algorithm, name, spec, devices=8, examples_per_device=16)]


def find_idle_attacks(algorithm):
    """Run an algorithm once, let every attack see the honest messages, and list those that would change none."""
    specs = [spec for spec in _name_entries(ATTACKS) if is_used(base_settings(algorithm, byzantine=spec), "byzantine")]
    attacks = {spec: ATTACKS.parse(spec).build() for spec in specs}
    attacks = {spec: attack for spec, attack in attacks.items() if attack and not isinstance(attack, PerReceiverAttack)}
    active = set()

    def record(changes):
        active.update(spec for spec, changed in changes.items() if changed)

    def probe(key, honest):
        jax.debug.callback(
            record, {spec: (attack(key, honest) != honest.value).any() for spec, attack in attacks.items()}
        )
        return honest.value

    with ATTACKS.lend(AttackEntry("probe", lambda share: probe)):
        experiment = build(**base_settings(algorithm, byzantine="probe:0.25"))
        key, simulation = jax.random.key(0), experiment.simulation
        simulation.advance(key, simulation.init(key), simulation.zeros(), 4)
    jax.effects_barrier()
    return attacks.keys() - active


ATTACKED = [name for name in distinct_algorithms() if "byzantine" in ALGORITHMS[name].names]


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("algorithm", sample(ATTACKED, 2, slow=4))
def test_every_attack_changes_the_messages(algorithm):
    assert not find_idle_attacks(algorithm)


@pytest.mark.second_tier("training")
def test_the_check_finds_collusion_without_honest_messages():
    with pytest.raises(InputError, match="needs 2 senders in a round, but fedasync has 1"):
        build(**base_settings("fedasync", byzantine="collude:0.25"))
    with ATTACKS.lend(dataclasses.replace(ATTACKS["collude"], fewest=1)):
        assert find_idle_attacks("fedasync") == {"collude:0.25"}


def test_the_check_finds_a_setting_that_an_entry_lists_in_vain():
    entry = ALGORITHMS["fedavg"]
    with ALGORITHMS.lend(dataclasses.replace(entry, uses=(*entry.uses, "proximal_weight"))):
        assert is_ignored("fedavg", "proximal_weight")


def test_the_check_finds_a_temperature_that_changes_no_training():
    with ALGORITHMS.lend(dataclasses.replace(ALGORITHMS["feddf"])):  # a user's entry is trusted
        assert is_ignored("feddf", "temperature")


def test_an_unexpected_refusal_does_not_count_as_an_effect():
    with pytest.raises(AssertionError, match="need 192 private examples"):
        is_ignored("dsgd", "learning_rate", devices=8)
