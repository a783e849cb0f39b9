"""Devices that see a part of the features learn from each other what they do not see."""

import jax
import numpy as np
import optax
import pytest
from testlib.commands import call, rows, settings

import ddjax
from ddjax.data import Dataset
from ddjax.experiments import build
from ddjax.learning import tasks
from ddjax.models import build_model
from ddjax.runs.descriptions.overview import data_lines

COLUMNS, WEIGHT = 6, 1.0
VIEWS = (slice(0, 3), slice(3, 6))


def two_views(seed=0, noise=1.0):
    """Three hidden causes, each seen by both views in another linear mixture."""
    rng = np.random.default_rng(seed)
    causes = rng.normal(size=(500, 3))
    x = np.hstack([causes @ rng.normal(size=(3, 3)) for _ in VIEWS]) + 0.3 * rng.normal(size=(500, COLUMNS))
    y = causes @ rng.normal(size=(3, 1)) + noise * rng.normal(size=(500, 1))
    dataset = Dataset(x[:300], y[:300], x[300:], y[300:], 1, scaled=True)
    return ddjax.make_problem(dataset, np.full((2, 2), 0.5), partition="iid", examples_per_device=5, reference_size=200)


def with_bias(x):
    return np.hstack([np.asarray(x, float), np.ones((len(x), 1))])


def co_regularized(problem):
    """Minimizes Σ_v |y_v − X_v θ_v|² / m_v + ρ Σ_v |R_v θ_v − mean_u R_u θ_u|² / R; Brefeld et al., ICML 2006."""
    x, y, public = (np.asarray(a, float) for a in (problem.x, problem.y, problem.reference))
    seen = [with_bias(public[:, view]) for view in VIEWS]
    size = seen[0].shape[1]
    gram, moment = np.zeros((2 * size, 2 * size)), np.zeros(2 * size)
    for v, view in enumerate(VIEWS):
        held, block = np.asarray(problem.private_indices[v]), slice(v * size, (v + 1) * size)
        own = with_bias(x[held][:, view])
        gram[block, block] += own.T @ own / len(own)
        moment[block] += own.T @ y[held, 0] / len(own)
        apart = np.hstack([seen[u] * ((u == v) - 0.5) for u in range(2)])
        gram += WEIGHT * apart.T @ apart / len(apart)
    return np.linalg.solve(gram, moment).reshape(2, size)


def trained(problem, count=60_000):
    def learner(view):
        model = build_model("linear", (COLUMNS,), 1, view=(view, 2))
        return ddjax.supervised_learner(model, optax.sgd(0.01), task=tasks.REGRESSION, distillation_weight=WEIGHT)

    population = ddjax.Population([ddjax.Group(learner(view), 1) for view in range(2)], batch_size=0)
    algorithm = ddjax.distillation(
        population, ddjax.weighted_average(), consensus="tracking", reference_batch_size=len(problem.reference)
    )
    simulation, key = ddjax.Simulation(algorithm, problem), jax.random.key(0)
    state, _ = simulation.advance(key, simulation.init(key), simulation.zeros(), count)
    dense = [group.params["model"]["dense"] for group in state.devices]
    return np.array([[*each["kernel"][0, 0], each["bias"][0, 0]] for each in dense])


def errors(problem, theta):
    x, y = np.asarray(problem.x_test, float), np.asarray(problem.y_test, float)[:, 0]
    return [np.mean((with_bias(x[:, view]) @ theta[v] - y) ** 2) for v, view in enumerate(VIEWS)]


@pytest.mark.second_tier("training")
@pytest.mark.usefixtures("float64")
def test_distillation_of_two_views_ends_at_co_regularized_least_squares():
    problem = two_views()
    np.testing.assert_allclose(trained(problem), co_regularized(problem), atol=1e-6)


@pytest.mark.usefixtures("float64")
def test_views_gain_from_each_other():
    """Five labelled examples of three noisy columns each, 200 unlabelled ones to agree on; ends of training, see above.

    In 40 seeds tried beforehand the mean error of the two views fell in all.
    """
    for seed in range(10):
        problem = two_views(seed)
        x, y = np.asarray(problem.x), np.asarray(problem.y)
        held = np.asarray(problem.private_indices)
        alone = [np.linalg.lstsq(with_bias(x[held[v]][:, view]), y[held[v], 0])[0] for v, view in enumerate(VIEWS)]
        assert np.mean(errors(problem, co_regularized(problem))) < np.mean(errors(problem, alone))


@pytest.mark.second_tier("training")
def test_views_by_flag(tmp_path, capsys):
    flags = ["--devices=4", "--models=linear:2+mlp:2", "--feature_views=2", "--rounds=5", "--eval_every=5"]
    assert call(*flags, f"--output_dir={tmp_path / 'a'}") == 0
    assert len(rows(tmp_path / "a")) == 2
    assert "view 2     columns 5 to 8 of 8" in capsys.readouterr().out
    table = tmp_path / "a.csv"
    table.write_text("a,b,c,y\n" + "".join(f"{i % 7},{i % 5},{'uv'[i % 2]},{i / 3}\n" for i in range(60)), "utf-8")
    built = build(settings("--devices=2", "--models=linear", *flags[2:], f"--dataset={table}", "--target_column=y"))
    assert {"view 1     a, b", "view 2     c=u, c=v"} <= set(data_lines(built))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--feature_views=3"], "needs at least 3 devices per model, but linear has 2"),
        (["--feature_views=2", "--algorithm=dsgd"], "all devices need the same architecture"),
        (["--feature_views=2", "--algorithm=centralized"], "trains one model"),
        (["--feature_views=2", "--dataset=synthetic_classification:3:1"], "at least as many columns"),
    ],
)
def test_views_that_cannot_be(tmp_path, flags, message, capsys):
    models = "linear:2+mlp:2" if "3" in flags[0] else "mlp"
    assert call("--devices=4", f"--models={models}", *flags, f"--output_dir={tmp_path / 'a'}") == 2
    assert message in capsys.readouterr().err
