"""What changes with the round by default: the distillation weight, CHOCO's step, and the window's cost."""

import jax
import numpy as np
import pytest

import ddjax
from ddjax.experiments import build
from ddjax.experiments.construction.rules import Sources, decide
from ddjax.settings.record import mark_given

X = np.random.default_rng(0).normal(size=(600, 6)).astype(np.float32)
SMALL = {"dataset": (X, np.arange(600) % 12), "devices": 4, "examples_per_device": 20, "verbose": False}


def flatten(run):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(run.variables(0))])


@pytest.mark.parametrize(
    ("keywords", "rounds"),
    [
        ({}, 1000),
        ({"models": "linear"}, 0),
        ({"distillation_weight": 10.0}, 0),
        ({"dataset": (X, np.arange(600) % 10)}, 0),
    ],
)
def test_only_hidden_layers_with_many_classes_get_a_rising_weight(keywords, rounds):
    settings = {name: x for name, x in (SMALL | {"models": "mlp_4"} | keywords).items() if name != "verbose"}
    used = build(**settings).settings
    assert (used.distillation_weight, used.distillation_warmup) == (10, rounds)


@pytest.mark.second_tier("integration")
def test_a_round_of_the_warm_up_equals_a_round_with_that_constant_weight():
    # No device has a target before round 1, in which the factor is 0.1 + 0.9 / 3.
    settings = SMALL | {"models": "mlp_4", "rounds": 2, "reference_batch_size": 0, "polyak_limit": 0, "local_steps": 2}
    rising = ddjax.train(**settings, distillation_weight=10, distillation_warmup=3)
    constant, full = (ddjax.train(**settings, distillation_weight=weight) for weight in (4, 10))
    np.testing.assert_allclose(flatten(rising), flatten(constant), atol=1e-6)
    assert np.abs(flatten(rising) - flatten(full)).max() > 1e-3


def test_choco_follows_its_initial_step_size_until_the_stable_one_is_larger():
    matrix = np.full((4, 4), 0.25)
    network = ddjax.build_topology("complete", 4).network.at_round(jax.random.key(0), 0)
    mixer = ddjax.choco(ddjax.mixing.COMPRESSORS.parse("identity").build(), 0.05, initial_step_size=0.1)
    mix = jax.jit(lambda x, state: mixer.mix(jax.random.key(0), x, state, network)[:2])
    x = expected = X[:4]
    state = mixer.init(x, 1)
    for round in range(60):
        x, state = mix(x, state)
        expected = expected + max(0.05, 0.1 / (1 + round / 50)) * (matrix @ expected - expected)
        np.testing.assert_allclose(x, expected, atol=1e-5)


def test_only_choco_sgd_with_low_rank_gets_an_initial_step_size():
    def decide_step(**values):
        return decide(Sources(mark_given(values))).choco_initial_step_size

    assert (
        decide_step(algorithm="choco", compressor="low_rank:2")
        == decide_step(algorithm="dsgd", compressor="low_rank:1:3")
        == 0.4
    )
    assert (
        decide_step(algorithm="choco")
        == decide_step(algorithm="gradient_tracking", mixing="choco", compressor="low_rank:2")
        == 0
    )


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("algorithm", ["distillation", "async_distillation"])
def test_a_run_pays_for_the_examples_that_its_window_has_reached(algorithm, tmp_path):
    profile = tmp_path / "link.csv"
    profile.write_text(
        "gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts\n1,1,0.008,0,1,2\n", "utf-8"
    )
    settings = SMALL | {
        "algorithm": algorithm,
        "models": "linear",
        "clock": str(profile),
        "rounds": 40,
        "eval_every": 10,
    }
    settings |= {"reference_size": 60, "reference_batch_size": 8, "draws_per_example": 4}
    growing, whole = (ddjax.train(**settings, send_whole_reference=x).metrics for x in (False, True))
    example = 6 * 4  # bytes
    assert (whole["bytes_reference"] == 4 * 60 * example).all()
    examples = growing["bytes_reference"] / (4 * example)
    assert [*examples] == ([8, 18, 38, 58, 60] if algorithm == "distillation" else [8, 24, 48, 60, 60])
    seconds = (60 - examples) * example / 1000  # at 1,000 bytes per second
    np.testing.assert_allclose(whole["seconds_link"] - growing["seconds_link"], seconds, atol=1e-4)
    np.testing.assert_allclose(whole["joules_link"] - growing["joules_link"], 2 * seconds, atol=1e-4)
    assert growing["accuracy_mean"].equals(whole["accuracy_mean"])


def test_an_experiment_refuses_the_settings_that_its_run_does_not_use():
    experiment = build(algorithm="fedavg", models="linear", devices=2)
    with pytest.raises(AttributeError, match="uses no setting 'topology'"):
        experiment.settings.topology  # noqa: B018
    assert build(experiment.settings, devices=3).settings.decisions["algorithm"].origin == "given"
