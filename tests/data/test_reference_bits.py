"""`reference_bits` rounds the reference set, and counts its bits."""

import numpy as np
import pytest
from testlib.records import plain_record

import ddjax
from ddjax.experiments import build
from ddjax.settings.checks import check_settings

RNG = np.random.default_rng(0)
LABELS = RNG.integers(3, size=200)
IMAGES = RNG.integers(256, size=(200, 6, 6, 1), dtype=np.uint8)
TABLE = np.float32(RNG.normal(size=(200, 5)) * [1, 10, 100, 0.1, 0] + [0, 5, -50, 3, 7])
TINY = {"models": "linear", "devices": 4, "reference_size": 24, "reference_batch_size": 8, "host_devices": 1}


def round_to_levels(x, bits):
    levels = np.linspace(x.min(), x.max(), 2**bits)
    return levels[np.abs(x[..., None] - levels).argmin(-1)]


def build_both(x, bits):
    return [build(**TINY, dataset=(x, LABELS), reference_bits=value) for value in (0, bits)]


@pytest.mark.parametrize("bits", [1, 3])
def test_images_share_their_levels_and_other_data_stay(bits):
    exact, rounded = build_both(IMAGES, bits)
    expected = round_to_levels(np.asarray(exact.problem.reference), bits)
    np.testing.assert_allclose(rounded.problem.reference, expected, atol=1e-5)
    np.testing.assert_array_equal(rounded.problem.x[:], exact.problem.x[:])
    np.testing.assert_array_equal(rounded.problem.x_test, exact.problem.x_test)
    assert exact.facts["reference"]["bytes_to_distribute"] == 4 * 24 * 36
    assert rounded.facts["reference"]["bytes_to_distribute"] == 4 * (24 * 36 * bits // 8 + 2)


def test_each_column_of_a_table_has_its_own_levels_and_pays_for_them():
    exact, rounded = build_both(TABLE, 2)
    errors = np.square(rounded.problem.reference - exact.problem.reference).sum(0)
    evenly = [np.square(round_to_levels(x, 2) - x).sum() for x in np.asarray(exact.problem.reference).T]
    assert (errors <= np.array(evenly) + 1e-5).all()
    assert all(len(np.unique(column)) <= 4 for column in rounded.problem.reference.T)
    level_count = np.where(errors < 0.99 * np.array(evenly), 4, 2).sum()
    assert rounded.facts["reference"]["bytes_to_distribute"] == 4 * (24 * 5 * 2 // 8 + level_count * 4)


def test_one_bit_leaves_the_error_of_the_best_quantizer_of_gaussian_numbers():
    x = np.float32(RNG.normal(size=(3000, 4)))
    settings = TINY | {"dataset": (x, np.arange(3000) % 3), "reference_size": 1000}
    exact, rounded = (build(**settings, reference_bits=bits).problem.reference for bits in (0, 1))
    assert np.square(rounded - exact).mean() / exact.var() == pytest.approx(1 - 2 / np.pi, abs=0.02)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"dataset": ([f"text {n} of {y}" for n, y in enumerate(LABELS)], LABELS)}, "token ids into other tokens"),
        ({"dataset": (TABLE, LABELS), "reference_dataset": "noise"}, "costs no bytes"),
        ({"dataset": (IMAGES, LABELS), "reference_bits": 9}, "would add traffic"),
    ],
)
def test_what_cannot_be_rounded_is_refused(settings, reason):
    with pytest.raises(ddjax.InputError, match=reason):
        build(**TINY | {"reference_bits": 4} | settings)


@pytest.mark.parametrize(
    ("algorithm", "is_used"), [("distillation", True), ("ds_fl", True), ("feddf", False), ("fedavg", False)]
)
def test_only_a_reference_set_on_the_devices_is_rounded(algorithm, is_used):
    assert ("reference_bits" in check_settings(plain_record(algorithm=algorithm, reference_bits=2)).used) == is_used


@pytest.mark.parametrize("bits", [0, 4])
def test_a_device_pays_only_for_the_columns_that_it_sees(bits):
    def count(views):
        settings = TINY | {"dataset": (TABLE, LABELS), "reference_bits": bits, "feature_views": views}
        return build(**settings).facts["reference"]["bytes_to_distribute"]

    assert count(2) == pytest.approx(count(1) / 2, abs=0.5)
