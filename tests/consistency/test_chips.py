"""Check 5: four chips give the results of one, and each holds and computes about a quarter. Nothing is timed."""

import multiprocessing

import numpy as np
import pytest
from testlib import chips
from testlib.chips import CHIPS, DEVICES, MODEL_BYTES
from testlib.samples import sample
from testlib.scaling_cases import list_cases

# Beginnings of the cases whose rounds do not consist mostly of the work of many devices.
UNDIVIDED = {
    "student_distillation": "every chip fits the one student that all devices share",
    "feddf": "every chip distills the server's model",
    "fedavg_per_architecture compressor": "every chip draws the random numbers that all devices share",
    "fedavg participation=0.1": "seven devices train in a round",
    "fedbuff": "ten devices train in a round",
    "fedasync": "one device trains in a round",
    "co_regularization": "the host solves a linear system before the first round",
}
CASES = sample(
    list_cases(),
    quick=0,
    slow=0,
    always=("tree_dsgd compressor=qsgd:4 topology=random_regular:4", "fedavg mixing=median", "ad_psgd"),
    part="accelerators",
)


@pytest.fixture(scope="module")
def on_chips():
    """Call a function in a process with four host devices."""
    with multiprocessing.get_context("spawn").Pool(1, chips.start_chips, maxtasksperchild=40) as pool:
        yield lambda function, *arguments: pool.apply_async(function, arguments).get(600)


def assert_same_results(one, four):
    for name, expected in one.results.items():
        np.testing.assert_allclose(four.results[name], expected, rtol=1e-8, atol=1e-9, err_msg=name)


@pytest.mark.second_tier("accelerators")
@pytest.mark.parametrize("case", CASES)
def test_each_chip_holds_and_computes_a_quarter(on_chips, case):
    one, four = on_chips(chips.measure_rounds, case, "gpu")
    assert_same_results(one, four)
    few_models = 10 * MODEL_BYTES  # those of a server, or those at the borders of a chip
    assert four.held <= 1.1 * one.held / CHIPS + few_models
    if not case.startswith(tuple(UNDIVIDED)):
        assert four.operations <= 1.5 * one.operations / CHIPS
    assert sum(four.collectives) <= 3 * one.messages / CHIPS + few_models
    assert max(four.collectives, default=0) <= 0.6 * DEVICES * MODEL_BYTES


@pytest.mark.second_tier("accelerators")
@pytest.mark.parametrize(
    "case",
    sample(
        [
            "dsgd topology=random_matching models=mlp_32",  # whose columns fill several blocks
            "tree_dsgd compressor=sign",
            "fedavg mixing=trimmed_mean:4 message_loss=0.2",
            "student_distillation participation=0.5 models=linear:67+mlp_12:3",
            "dynamic_averaging divergence_threshold=0.05",
        ],
        quick=0,
        slow=0,
        always=("dsgd topology=random_matching models=mlp_32",),
        part="accelerators",
    ),
)
def test_the_strategies_for_cores_give_the_results_of_one(on_chips, case):
    assert_same_results(*on_chips(chips.measure_rounds, case, "cpu"))


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
def test_the_chips_divide_the_examples_of_a_shared_model(on_chips):
    collectives, one, four = on_chips(chips.measure_evaluation, "fedavg models=mlp_64")
    assert four <= 1.5 * one / CHIPS
    assert sum(collectives) <= MODEL_BYTES


@pytest.mark.slow
def test_rows_move_between_chips_as_in_numpy(on_chips):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(21, 2))
    taken = rng.integers(8, size=19)  # from two chips, so that they take several steps
    put = rng.permutation(26)[:19]
    expected = x.copy()
    expected[put[put < 21]] = x[taken[put < 21]]
    np.testing.assert_array_equal(on_chips(chips.move_rows, x, taken, put), expected)


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
def test_few_clients_get_only_the_cores_that_they_keep_busy(on_chips):
    cases = ["fedbuff", "fedbuff host_devices=4", "fedbuff local_steps=1000", "fedasync local_steps=10000"]
    assert [on_chips(chips.count_cores, case) for case in cases] == [1, 4, 4, 1]
