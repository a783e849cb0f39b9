"""Partitions in which devices share examples."""

import numpy as np
import pytest
from scipy import stats

import ddjax
from ddjax.backend.placement import assign_rows_to_shards
from ddjax.data import apply_partition, prepare_problem
from ddjax.errors import InputError

SMALL = {"models": "linear", "rounds": 2, "examples_per_device": 8, "partition": "overlapping_dirichlet"}


def prepare(devices, **choices):
    """Divide 400 training examples, each of which has its own number as its only input."""
    x = np.arange(500, dtype=np.float32)[:, None]
    y = np.arange(500) % 4
    dataset = ddjax.load_dataset(((x[:400], y[:400]), (x[400:], y[400:])))
    choices = {"partition": "overlapping_dirichlet", "examples_per_device": 20, "standardize": "none"} | choices
    return prepare_problem(dataset, np.eye(devices), reference_size=50, **choices)


def list_numbers(x):
    return {*np.asarray(x).ravel().tolist()}


@pytest.mark.parametrize("alpha", [0.1, 1.0])
@pytest.mark.parametrize("devices", [400, 20_000])
def test_the_label_skew_is_that_of_a_dirichlet_multinomial_for_any_number_of_devices(alpha, devices):
    labels = np.arange(1000) % 10
    parts = apply_partition("overlapping_dirichlet", labels, devices, np.random.default_rng(0), alpha, 30)
    counts = np.array([np.bincount(labels[part], minlength=10) for part in parts])
    assert (counts.sum(1) == 30).all()
    expected = stats.dirichlet_multinomial(np.full(10, alpha), 30).var()
    assert counts.var(0).mean() == pytest.approx(expected.mean(), rel=1.5 / devices**0.5)


@pytest.mark.parametrize("partition", ["overlapping_dirichlet", "overlapping_iid"])
def test_all_examples_are_drawn_equally_often(partition):
    parts = apply_partition(partition, np.arange(50) % 3, 5000, np.random.default_rng(0), 1e6, 10)
    assert stats.chisquare(np.bincount(np.concatenate(parts), minlength=50)).pvalue > 0.01


def test_examples_are_stored_once_and_the_overlap_is_recorded():
    problem, facts = prepare(300)
    held = np.asarray(problem.x)[np.asarray(problem.private_indices)]
    assert len(problem.x) == 350
    assert (facts["examples"]["private_draws"], facts["examples"]["private_distinct"]) == (6000, len(np.unique(held)))
    np.testing.assert_array_equal(np.asarray(problem.y)[np.asarray(problem.private_indices)], held[..., 0] % 4)


def test_seeds_have_equal_shapes():
    assert len({prepare(6, seed=seed).problem.x.shape for seed in range(4)}) == 1


def test_no_device_trains_on_an_example_that_is_held_out_for_any_purpose():
    choices = {"validation_examples": 40, "evaluate_on": "validation", "private_test": 0.2, "new_devices": 0.25}
    problem, _ = prepare(200, **choices)
    trained = list_numbers(problem.x)
    for held_out in problem.reference, problem.x_test, problem.private_test[0], problem.new_devices[0]:
        assert len(held_out)
        assert trained.isdisjoint(list_numbers(held_out))


def test_a_shard_holds_one_copy_of_shared_examples():
    indices = np.random.default_rng(0).integers(0, 20, (30, 5)).astype(np.int32)
    layout = assign_rows_to_shards(indices, np.full(30, 5), 3, (30,), 20)
    assert layout.total == 60
    np.testing.assert_array_equal(layout.source[layout.indices], indices)
    np.testing.assert_array_equal(layout.indices // 20, np.repeat(np.arange(3), 50).reshape(30, 5))


@pytest.mark.parametrize(
    "settings",
    [
        {"devices": 2000, "examples_per_device": 0},
        {"devices": 1000, "examples_per_device": 0, "reference_size": 900},
        {"devices": 500},
    ],
)
def test_the_refusal_for_too_few_examples_names_the_partition(settings):
    with pytest.raises(InputError, match="overlapping_dirichlet"):
        ddjax.experiments.build(**SMALL | {"dataset": "digits", "partition": "dirichlet"} | settings)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"epsilon": 2.0}, "differential privacy needs distinct examples"),
        ({"algorithm": "fedavg", "client_epsilon": 2.0}, "protects one device at a time"),
        ({"audit": True, "private_test": 0.5}, "--audit needs distinct examples"),
        ({"byzantine": "label_flip:0.25", "examples_per_device": 200}, "poison the honest"),
        ({"examples_per_device": 0}, "needs --examples_per_device"),
    ],
)
def test_what_needs_examples_of_one_device_is_refused(settings, words):
    with pytest.raises(InputError, match=words):
        ddjax.experiments.build(**SMALL | {"dataset": "digits", "devices": 4, "algorithm": "dsgd"} | settings)


def test_a_feature_shift_changes_the_copy_of_each_device():
    x = np.random.default_rng(0).normal(size=(30, 4, 4)).astype(np.float32)
    dataset = x[:20], np.arange(20) % 2, x[20:], np.arange(10) % 2
    network = ddjax.build_topology("ring", 3).network
    options = {"partition": "overlapping_iid", "examples_per_device": 30, "reference_source": "none"}
    plain, shifted = (
        ddjax.make_problem(dataset, network, **options, feature_shift=spec) for spec in ("", "contrast:4")
    )
    ratios = shifted.x[shifted.private_indices].std((2, 3)) / plain.x[plain.private_indices].std((2, 3))
    np.testing.assert_allclose(ratios, np.broadcast_to([[1 / 4], [1], [4]], (3, 30)), rtol=1e-4)
