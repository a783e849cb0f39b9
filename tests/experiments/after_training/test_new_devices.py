"""`--new_devices`, devices that took no part, and the average model: compared with plain loops in NumPy."""

import jax
import numpy as np
import pytest
from testlib.commands import FAST, settings
from testlib.loops import joined, softmax, with_bias

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.networks import build_topology
from ddjax.settings.checks import check_settings


@pytest.mark.parametrize("partition", ["iid", "natural"])
def test_nothing_is_learned_from_the_examples_of_new_devices(partition):
    """The inputs are the numbers of the examples, which show the sets, the owners and the scales."""
    number = np.arange(240.0)
    owners = tuple("abcdefg")
    dataset = ddjax.data.Dataset(
        number[:210, None], number[:210], number[210:, None], number[210:], 1, owner=np.arange(210) % 7, owners=owners
    )
    network = build_topology("ring", 5).network
    problem, facts = ddjax.data.prepare_problem(
        dataset, network, partition=partition, reference_size=35, new_devices=0.4
    )
    scales = [facts["standardized"][part] for part in ("inputs", "targets")]
    (offset, scale), (y_offset, y_scale) = ((np.array(part["offset"]), np.array(part["scale"])) for part in scales)
    x, y, holders = map(np.asarray, problem.new_devices)
    sets = [np.round(np.asarray(part) * scale + offset)[:, 0] for part in (x, problem.x, problem.reference)]
    np.testing.assert_array_equal(np.sort(np.concatenate(sets)), number[:210])
    np.testing.assert_allclose(y[:, 0] * y_scale + y_offset, sets[0], rtol=1e-5)
    np.testing.assert_allclose([offset, y_offset], np.mean(np.concatenate(sets[1:])), rtol=1e-6)
    assert set(holders) == {0, 1}
    if partition == "natural":
        assert [len(set(sets[0][holders == n] % 7)) for n in (0, 1)] == [1, 1]
        assert not set(sets[0] % 7) & set(sets[1] % 7)


def test_medians_and_noise_do_not_follow_from_the_examples_of_new_devices(tmp_path):
    """The first column is the number of the row; the second is its square, and missing in every third row."""
    squares = ["" if i % 3 == 0 else i * i for i in range(240)]
    table = "\n".join(f"{i},{square},{'ab'[i // 7 % 2]}" for i, square in enumerate(squares))
    (tmp_path / "squares.csv").write_text(f"i,square,label\n{table}", "utf-8")
    dataset = ddjax.load_dataset(str(tmp_path / "squares.csv"), target_column="label", keep_columns="i")
    problem, facts = ddjax.data.prepare_problem(
        dataset, build_topology("ring", 5).network,
        partition="iid", new_devices=0.6, reference_source="noise", reference_size=100_000,
    )  # fmt: skip
    offset, scale = (np.array(facts["standardized"]["inputs"][name]) for name in ("offset", "scale"))
    sets = [np.asarray(part) * scale + offset for part in (problem.x, problem.new_devices[0], problem.x_test)]
    private = sets[0]
    missing = private[:, 0].round() % 3 == 0
    median = np.median(private[~missing, 1])
    for part in sets:
        np.testing.assert_allclose(part[part[:, 0].round() % 3 == 0, 1], median, rtol=1e-5)
    assert facts["columns"][1]["filled"] == pytest.approx(median, rel=1e-5)
    noise = np.asarray(problem.reference) * scale + offset
    np.testing.assert_allclose(noise.mean(0), private.mean(0), rtol=0.01)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("algorithm", ["dsgd", "fedavg", "distillation", "ditto", "ditto_neighbors"])
def test_new_devices_get_the_mean_of_their_neighbours(algorithm):
    """There are as many new devices as others, so that new device `n` joins next to device `n` of a ring of four."""
    experiment = build(settings(*FAST, f"--algorithm={algorithm}", "--new_devices=1", "--reference_batch_size=0"))
    *earlier, (snapshot, last) = experiment.iterate()
    state, problem = snapshot.state, experiment.problem
    assert all(np.isnan(evaluation.measured.get("new_devices", np.nan)) for _, evaluation in earlier)
    reference, x_test, x = (
        with_bias(np.asarray(part).reshape(len(part), -1))
        for part in (problem.reference, problem.x_test, problem.new_devices[0])
    )
    if algorithm in ("fedavg", "ditto"):
        models = [joined(state.params if algorithm == "fedavg" else state.common)] * 4
    else:
        devices = joined(state.common if algorithm == "ditto_neighbors" else state.devices[0].params)
        around = [[(n - 1) % 4, n, (n + 1) % 4] for n in range(4)]
        models = [devices[neighbours].mean(0) for neighbours in around]
    if algorithm == "distillation":
        start = experiment.population.init(jax.random.fold_in(jax.random.key(0), 2))
        models = joined(start[0].params)
        for n, neighbours in enumerate(around):
            z = np.mean([softmax(reference @ devices[m].T) for m in neighbours], axis=0)
            for _ in range(6):  # as many steps as rounds
                models[n] -= 0.05 * (softmax(reference @ models[n].T) - z).T @ reference / len(reference)
    _, y, holders = map(np.asarray, problem.new_devices)
    scores = [((x @ models[n].T).argmax(1) == y)[holders == n].mean() for n in range(4)]
    np.testing.assert_allclose(last.measured["new_devices"], np.mean(scores), rtol=1e-6)
    if algorithm == "dsgd":
        right = (x_test @ devices.mean(0).T).argmax(1) == np.asarray(problem.y_test)
        np.testing.assert_allclose(last.average_score, right.mean(), rtol=1e-6)
    else:
        assert last.average_score is None


@pytest.mark.second_tier("integration")
def test_distillation_that_averages_parameters_has_an_average_model():
    """On a complete graph, all devices have this model after an exchange."""
    *_, before, last = build(settings(*FAST, "--topology=complete", "--parameters_every=6")).run()
    assert before.score.std() > 0
    np.testing.assert_allclose(last.score, last.average_score, rtol=1e-6)


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (["--algorithm=def_kt"], "no model for a new device in def_kt"),
        (["--algorithm=fedrep"], "no model for a new device in fedrep"),
        (["--reference_known=0.5"], "whole reference"),
    ],
)
def test_what_gives_new_devices_no_model_is_refused(flags, reason):
    with pytest.raises(InputError, match=reason):
        check_settings(settings("--new_devices=0.1", *flags))
