"""Simulated time and energy count an operation only where its mask is true."""

import numpy as np
import pytest

import ddjax
from ddjax.experiments import build

N, B, ROUNDS, EPOCHS = 4, 16, 6, 5
SMALL = {"models": "linear", "devices": N, "rounds": ROUNDS, "eval_every": 4, "host_devices": 1}
SMALL |= {"examples_per_device": 20, "reference_size": B}
LESSON = EPOCHS * B * 2 * (2 * 64 * 10) / 1e6  # seconds: a forward pass and the gradient of a linear model
# name → the mask in a round, the mean share of the slowest device, and the mean share of all devices
MASKS = {
    "never": (lambda round: round < 0, 0, 0),
    "every third round": (lambda round: round % 3 == 2, 1 / 3, 1 / 3),
    "one device": (lambda round: (np.arange(N) == 1)[:, None, None], 1, 1 / N),
    "a quarter of the examples": (lambda round: (np.arange(B) < 4)[:, None], 1 / 4, 1 / 4),
}


@pytest.fixture
def measure(tmp_path):
    profile = tmp_path / "slow.csv"
    header = "gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts"
    profile.write_text(f"{header}\n0.001,1,2,40,3,1\n", "utf-8")

    def run(**settings):
        last = build(**SMALL, **settings, clock=str(profile)).run()[-1]
        return np.array([*last.seconds.values(), *last.joules.values()])

    return run


def make_protocol(distill):
    @ddjax.protocol
    def periodic(s, net):
        net.train()
        distill(s, net, net.average(net.predict()))

    return {"algorithm": periodic}


def make_rule(distill):
    @ddjax.consensus_rule
    def periodic(s, net):
        net.train()
        distill(s, net, net.mix(net.predict()))

    return {"consensus": periodic, "mixing": "server"}


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("make", [make_protocol, make_rule])
@pytest.mark.parametrize("name", MASKS)
def test_distillation_takes_the_share_of_its_mask(make, name, measure):
    mask, slowest, mean = MASKS[name]
    masked = measure(**make(lambda s, net, targets: net.distill(targets, epochs=EPOCHS, mask=mask(s.round))))
    added = masked - measure(**make(lambda s, net, targets: None))
    assert added == pytest.approx(ROUNDS * LESSON * np.array([slowest, 3 * mean]), abs=1e-4)


def test_a_masked_message_takes_no_latency_beside_another_of_its_kind(measure):
    def send_again(s, net, targets):
        net.distill(targets)
        net.average(targets, mask=s.round < 0)

    once = measure(**make_protocol(lambda s, net, targets: net.distill(targets)))
    assert measure(**make_protocol(send_again)) == pytest.approx(once)


@pytest.mark.second_tier("training")
def test_a_protocol_selects_devices_by_a_flat_mask_and_names_the_shapes_of_a_wrong_one(measure):
    def run(mask):
        return measure(**make_protocol(lambda s, net, targets: net.distill(targets, mask=mask)))

    chosen = np.arange(N) == 1
    np.testing.assert_array_equal(run(chosen), run(chosen[:, None, None]))
    with pytest.raises(ddjax.InputError, match=r"mask \[4\] of devices, \[16, 1\] of examples"):
        run(chosen[:, None])
