"""Algorithms that send predictions keep their accuracy with few bits, or warn."""

import pytest

import ddjax
from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses

DIGITS = {"models": "linear", "devices": 16, "learning_rate": 0.2, "rounds": 600, "eval_every": 600, "host_devices": 1}
SECOND_TIER = pytest.mark.second_tier("training")


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("settings", "points"),
    [
        ({}, 2),
        pytest.param({"algorithm": "server_distillation"}, 2, marks=SECOND_TIER),
        pytest.param({"consensus": "fresh_tracking"}, 3, marks=SECOND_TIER),
        pytest.param({"algorithm": "augmented_distillation"}, 3, marks=SECOND_TIER),
        pytest.param({"algorithm": "dual_distillation"}, 4, marks=SECOND_TIER),
    ],
)
@pytest.mark.filterwarnings("ignore:weak setting")
def test_two_bits_cost_few_points(settings, points):
    dense, coarse = (
        ddjax.train(**DIGITS, **settings, compressor=compressor, verbose=False).summary["accuracy_mean"]
        for compressor in ("identity", "bits:2")
    )
    assert coarse >= dense - points / 100


def declare_rule(**attributes):
    @ddjax.consensus_rule(state="c", **attributes)
    def corrected(s, net):
        mine = net.predict()
        targets = net.mix(mine + s.c)
        net.train(targets)
        return {"c": targets - mine}

    return corrected


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"compressor": "bits:1"}, "bits:2, or --consensus=fresh_tracking"),
        ({"compressor": "bits:2"}, ""),
        ({"compressor": "bits:2", "models": "mlp"}, "bits:3"),
        ({"compressor": "bits:1", "consensus": "neighbors"}, ""),
        ({"compressor": "bits:1", "algorithm": "server_distillation"}, ""),  # no error feedback, so no refusal
        ({"compressor": "bits:1", "mixing": "tree"}, "bits:4, or bits:2 with --mixing=server"),
        ({"compressor": "bits:2", "algorithm": "augmented_distillation"}, "--distillation_weight=2"),
        ({"compressor": "sign", "algorithm": "server_distillation"}, "bits:1"),
        ({"compressor": "sign", "mixing": "choco"}, ""),
        ({"compressor": "top_classes:1"}, ""),
        ({"compressor": "bits:2", "mixing": "tree"}, "bits:4"),
        ({"compressor": "bits:2", "algorithm": "dual_distillation"}, "bits:4"),
        ({"compressor": "bits:2", "algorithm": "student_distillation"}, "bits:4"),
        ({"compressor": "bits:2", "consensus": {}}, "sends_probabilities"),
        ({"compressor": "bits:2", "consensus": {"sends_probabilities": True, "tracks_mean": True}}, ""),
    ],
)
def test_a_weak_combination_names_one_that_works(settings, remedy):
    if isinstance(attributes := settings.get("consensus"), dict):
        settings = settings | {"consensus": declare_rule(**attributes)}
    texts = [text for text in describe_weaknesses(build(**DIGITS | settings)) if "--compressor" in text]
    assert [remedy in text for text in texts] == [True] * bool(remedy)
