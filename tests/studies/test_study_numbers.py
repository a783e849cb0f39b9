"""The objective, the resolution, the fits and the counts of a study, against closed forms and scikit-learn."""

import json
import runpy
import shutil
from functools import partial
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.datasets import dump_svmlight_file
from sklearn.linear_model import Lasso
from testlib.released_files import unpacked
from testlib.samples import sample
from testlib.tiny_runs import NEEDS, distinct_algorithms

import ddjax
from ddjax.algorithms import ALGORITHMS, Variant, build_fedavg
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.experiments.construction import sparse as choice
from ddjax.models import sparse
from ddjax.reports import study_page as page
from ddjax.settings.usage import learns_from_reference
from ddjax.studies.settings import measurable_algorithms
from ddjax.theory.rates import fit_slope

pytestmark = pytest.mark.usefixtures("sketched")

study = partial(ddjax.convergence, verbose=False, algorithm="fedavg", learning_rate=0.1, rounds=100, points=12)
RNG = np.random.default_rng(0)
X, CENTERS = RNG.normal(size=(100, 4)), RNG.normal(1, 1, (4, 3))
Y = X @ [1, -2, 0, 3] + RNG.normal(size=100)
SPARSE = scipy.sparse.random_array((120, 1100), density=0.003, format="csr", rng=RNG)  # with empty rows
TABLE = {"dataset": (X, Y), "models": "least_squares", "devices": 4}
# The others need predictions, features or adapters, which a `DeviceLoss` lacks.
WITH_LOSSES = {name for name in measurable_algorithms() if not learns_from_reference(ALGORITHMS[name])} - {
    "moon",
    "ffa_lora",
}


@pytest.fixture(autouse=True)
def _without_rate_figures(monkeypatch):
    monkeypatch.setattr(page, "draw_study_figures", lambda *arguments: [])


def make_loss(penalty=lambda x: 0, convex=False):
    return ddjax.DeviceLoss(lambda x, c: abs(c) @ (x - c) ** 2 / 2 + penalty(x), [*CENTERS], np.zeros(3), convex)


def assert_same_curves(first, second):
    columns = ["objective", "gradient_norm_sq", "consensus_error"]
    assert first.curves["objective"].notna().all()
    np.testing.assert_allclose(first.curves[columns], second.curves[columns], rtol=1e-9, atol=1e-20)


PENALIZED = sorted(WITH_LOSSES & {*distinct_algorithms(), "dfedsam", "centralized"})


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("name", sample(PENALIZED, 1, slow=2, always=("dfedsam", "qffl", "gradient_tracking")))
def test_the_penalties_equal_those_inside_a_loss(name):
    run = partial(study, algorithm=name, rounds=6, points=2, precision="float64", **NEEDS.get(name, {}))
    inside = make_loss(lambda x: 0.15 * x @ x + 0.2 * (x**2 / (1 + x**2)).sum())
    assert_same_curves(run(loss=make_loss(), weight_decay=0.3, nonconvex_penalty=0.2), run(loss=inside))


@pytest.mark.second_tier("integration")
def test_distillation_has_the_penalty_and_no_noise_in_its_projection():
    run = partial(study, devices=4, models="least_squares", weight_decay=0.1)
    curves = run(algorithm="distillation", consensus="tracking", learning_rate=0.01, rounds=10_000).curves
    assert curves["gradient_norm_sq"].iloc[-1] < 1e-10
    noisy = {"gradient_noise": 1e-4, "learning_rate": 0.08, "rounds": 500}
    curves = run(algorithm=["dual_distillation", "gradient_tracking"], **noisy).curves
    dual, tracking = curves.query("round == 500")["suboptimality"]
    assert tracking < 1e-5
    assert dual < 3 * tracking


@pytest.mark.second_tier("integration")
def test_the_optimum_with_an_l1_penalty_is_that_of_the_lasso():
    result = study(**TABLE, algorithm="extra", l1_penalty=0.6, rounds=400)
    expected = Lasso(0.3, fit_intercept=False, tol=1e-14).fit(X, Y).coef_
    assert 0 in expected
    assert result.runs["initial_distance"].item() == pytest.approx(np.linalg.norm(expected))
    assert result.runs["global_smoothness"].item() == pytest.approx(np.linalg.norm(X, 2) ** 2 / 50)
    assert result.table().iloc[0, 1:].str.startswith("below").all()


@pytest.mark.second_tier("integration")
def test_a_problem_depends_neither_on_its_labels_nor_on_its_neighbour(tmp_path):
    dump_svmlight_file(X, np.sign(Y), path := str(tmp_path / "signs.libsvm"))
    runs = study(**TABLE | {"dataset": ["quadratic:10", path]}).runs
    assert runs["heterogeneity"][0] == pytest.approx(10)
    assert runs["initial_distance"][1] == pytest.approx(np.linalg.norm(np.linalg.lstsq(X, np.sign(Y))[0]))


@pytest.mark.second_tier("integration")
def test_centralized_is_gradient_descent_on_the_objective_and_the_noise_of_its_rivals():
    clients = [(X[:80], Y[:80]), (X[80:90], -Y[80:90]), (X[90:], Y[90:] + 3)]
    run = partial(study, dataset=[clients], models="least_squares", gradient_noise=1.0)
    pooled, complete = run(algorithm="centralized"), run(algorithm="dsgd", topology="complete")
    columns = ["suboptimality", "gradient_evaluations", "examples"]
    np.testing.assert_allclose(pooled.curves[columns], complete.curves[columns])


@pytest.mark.second_tier("integration")
def test_a_flat_minimum_is_found_and_a_start_at_the_optimum_does_not_diverge():
    flat = ddjax.DeviceLoss(lambda x, c: ((x - c) ** 4).sum(), [np.ones(3)] * 4, np.zeros(3), True)
    assert study(loss=flat).runs["minimum"].item() < 1e-12
    warm = study(
        algorithm="gradient_tracking", dataset="quadratic:10:10:1:0.25:0", devices=8, target_error=1e-12, rounds=999
    )
    assert 0 < warm.runs["rounds_to_target"].item() < 999


@pytest.mark.second_tier("integration")
def test_linear_convergence_gets_its_rate_although_it_ends_in_rounding(tmp_path):
    result = study(dataset="quadratic:1:2:1:1", devices=4, rounds=5000, points=40, output_dir=tmp_path)
    (curve,) = json.loads((tmp_path / "summary.json").read_text("utf-8"))["curves"]
    for name in ("suboptimality", "gradient_norm_sq_mean"):
        assert curve["slopes"][name]["scale"] == "semi-log"
        assert curve["slopes"][name]["semi-log"]["value"] == pytest.approx(2 * np.log(0.9), rel=1e-3)
    (axis,) = result.figure().axes
    assert axis.get_xscale() == "linear"
    np.testing.assert_allclose(axis.lines[0].get_xydata()[0], [0, 0.5])


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("target", "labels"), [(1e-2, ["target"]), (1e-12, [])])
def test_a_figure_marks_only_a_target_within_its_axes(target, labels):
    result = study(dataset="quadratic:1:2:1:1", devices=4, rounds=30, target_error=target)  # ends at 0.9⁶⁰ / 2 ≈ 0.001
    (axis,) = result.figure().axes
    assert [text.get_text() for text in axis.texts] == labels


def test_the_interval_of_three_seeds_covers_the_true_slope():
    x, rng = np.array([1.0, 10.0, 100.0]), np.random.default_rng(0)
    fits = [fit_slope(x, x ** rng.normal(-1, 0.1, (3, 1)), (1, 100)) for _ in range(1000)]
    assert np.mean([fit.low <= -1 <= fit.high for fit in fits]) == pytest.approx(0.95, abs=0.02)


@pytest.mark.second_tier("integration")
def test_the_effect_of_smoothness_is_not_credited_to_heterogeneity():
    result = study(dataset=["quadratic:1:10:1", "quadratic:2:10:10"], devices=4, target_error=1e-3)
    assert result.exponents().empty
    assert "also differ in L" in repr(result)


@pytest.mark.second_tier("integration")
def test_average_consensus_is_measured_at_the_devices():
    """On a ring of four, each eigenvalue of the mixing matrix but the first has the modulus ⅓."""
    loss = ddjax.DeviceLoss(lambda x, _: 0, [()] * 4, [*CENTERS], convex=True, device_starts=True)
    run = partial(study, loss=loss, algorithm="dsgd", rounds=8, error="distance_to_optimum", target_error=1e-6)
    result = run(measure_at="devices", topology=["ring", "complete"])
    curves = result.curves.query("topology == 'ring'")
    np.testing.assert_allclose(curves["consensus_error"], CENTERS.var(0).sum() / 9.0 ** curves["round"])
    assert curves["distance_to_optimum"][0] == pytest.approx(np.linalg.norm(CENTERS - CENTERS.mean(0), axis=1).mean())
    assert result.table().to_numpy().tolist() == [["missed", "1"]]
    assert [len(result.figure(panels=panels).axes) for panels in (None, "topology")] == [1, 2]
    assert "only the mean model" in run().runs["note"].item()


@pytest.mark.second_tier("integration")
def test_listed_step_sizes_equal_single_runs_even_if_one_diverges():
    run = partial(study, dataset="quadratic", devices=4, learning_rate=[0.1, 30.0, 0.5], target_error=1e-4)
    with pytest.warns(UserWarning):  # noqa: PT030
        together, alone = run(), run(runs_at_once=1)
    assert together.runs["rounds_to_target"].isna().tolist() == [False, True, False]
    np.testing.assert_array_equal(together.runs["bytes_to_target"], alone.runs["bytes_to_target"])
    np.testing.assert_allclose(together.curves["objective"], alone.curves["objective"])


@pytest.mark.second_tier("integration")
def test_further_gradients_of_a_custom_step_are_counted():
    def step(tools, device, carried):
        return jax.lax.fori_loop(0, 3, lambda _, x: tools.update(device, tools.gradient_at(x.params)), device), carried

    variant = Variant(local=lambda clients: {"step": step})
    entry = FEDERATED("implicit", lambda population: build_fedavg(population, "implicit", variant))
    assert study(algorithm=entry, **TABLE).curves["examples"].max() == 100 * 100 * 4


@pytest.mark.second_tier("integration")
def test_a_study_with_derived_rounds_grows_by_seeds(tmp_path):
    run = partial(study, algorithm="local", devices=4, learning_rate=None, rounds=None, output_dir=tmp_path)
    assert run().runs["step_size"].tolist() * 3 == run(seeds=3).runs["step_size"].tolist()


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_released_study_grows_unless_it_has_a_corrected_error(tmp_path, monkeypatch):
    solve = np.linalg.solve
    monkeypatch.setattr(np.linalg, "solve", lambda a, b: np.nextafter(solve(a, b), 1))  # as on another processor
    shutil.copytree(unpacked("ff833ea3") / "studies", tmp_path, dirs_exist_ok=True)
    (stored,) = json.loads((tmp_path / "rates/summary.json").read_text("utf-8"))["curves"]
    run = partial(study, algorithm="gradient_tracking", dataset="quadratic", devices=4, learning_rate=0.2, points=5)
    for seeds in (1, 2):
        last = run(seeds=seeds, output_dir=tmp_path / "rates").curves.query("round == 100")["objective"]
        assert (len(last), last.iloc[0]) == (seeds, *stored["final"]["objective"])
    with pytest.raises(ddjax.InputError, match="left out weight_decay"):
        run(seeds=2, target_error=1e-4, weight_decay=0.1, output_dir=tmp_path / "target")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"dataset": "quadratic:100", "precision": "float32", "target_error": 1e-12}, "rounding in float32"),
        ({"loss": make_loss()._replace(start=np.zeros(3, complex))}, "must be real"),
        ({"dataset": "digits", "models": "least_squares"}, "stands for regression"),
        ({"algorithm": ["extra", "dsgd"], "l1_penalty": 0.1}, "dsgd has no proximal step"),
        ({"learning_rate": "0.1:1"}, "needs target_error"),
        ({"learning_rate": "L.real"}, "or a formula of L"),
        ({"learning_rate": "gap", "dataset": "quadratic"}, "an algorithm with a graph"),
        ({"learning_rate": "1/(L-L)", "dataset": "quadratic"}, "must give a positive number"),
    ],
)
def test_what_would_be_wrong_is_refused(settings, message):
    with pytest.raises(ddjax.InputError, match=message):
        study(**settings)


@pytest.mark.parametrize("reason", ["", "there is no C++ compiler"])
@pytest.mark.parametrize("transposed", [False, True])
def test_sparse_products_equal_dense_ones_under_vmap(reason, transposed, monkeypatch):
    if reason:
        monkeypatch.setattr(sparse, "load_kernels", lambda source: reason)
    rows, vectors = (
        RNG.integers(120, size=(2, 40), dtype=np.int32),
        RNG.normal(size=(3, 2, 3, 40 if transposed else 1100)),
    )
    multiply, dense = partial(sparse.SparseMatrix(SPARSE).multiply, transposed), SPARSE.toarray()[rows]
    for axis, operand in (0, vectors), (None, vectors[:, :1]):
        result = jax.vmap(jax.vmap(multiply, (0, axis)), (None, 0))(jnp.asarray(rows), jnp.asarray(operand.squeeze()))
        np.testing.assert_allclose(result, operand @ (dense if transposed else dense.mT), atol=1e-5)


@pytest.mark.parametrize("transposed", [False, True])
def test_threads_that_share_a_sparse_product_change_no_bit(transposed):
    rng = np.random.default_rng(0)
    matrix = scipy.sparse.random_array((500, 60), density=0.3, format="csr", rng=rng)
    rows = jnp.asarray(rng.integers(500, size=(7, 900)))  # enough for three tasks, which get unequal shares
    vectors = jnp.asarray(rng.normal(size=(7, 5, 900 if transposed else 60)))
    multiply = partial(sparse.SparseMatrix(matrix).multiply, transposed)
    together = jax.vmap(multiply)(rows, vectors)
    np.testing.assert_array_equal(together, [*map(multiply, rows, vectors, strict=True)])
    dense = matrix.toarray()[rows]
    np.testing.assert_allclose(together, np.asarray(vectors) @ (dense if transposed else dense.mT), atol=1e-4)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("models", "classes"), [("logistic", 2), ("linear", 3), ("least_squares", 9)])
def test_a_sparse_study_equals_the_dense_one(models, classes, capsys):
    y = np.arange(120) % classes
    run = partial(study, models=models, devices=4, weight_decay=0.1, batch_size=5, rounds=20, verbose=True)
    thin = run(dataset=(SPARSE, y))
    assert "stay sparse" in capsys.readouterr().out
    assert_same_curves(thin, run(dataset=(SPARSE.toarray(), y)))
    if classes == 2:
        expected = np.linalg.norm(SPARSE.toarray(), 2) ** 2 / 480 + 0.1
        assert thin.runs["global_smoothness"].item() == pytest.approx(expected, rel=1e-3)


@pytest.mark.second_tier("integration")
def test_a_large_sparse_file_trains_resumes_and_predicts_as_a_dense_one(tmp_path, monkeypatch):
    dump_svmlight_file(SPARSE, np.arange(120) % 2, path := str(tmp_path / "wide.libsvm"))
    train = partial(
        ddjax.train, dataset=path, algorithm="choco", models="linear", devices=4, eval_every=5, verbose=False
    )
    dense = train(rounds=10)
    monkeypatch.setattr(choice, "_LARGE", 1)
    train(rounds=5, checkpoint_every=5, output_dir=tmp_path / "run")
    thin = train(rounds=10, output_dir=tmp_path / "run", resume=True)
    assert "stay sparse" in (tmp_path / "run/config.json").read_text("utf-8")
    assert thin.summary["loss"] == pytest.approx(dense.summary["loss"], rel=1e-5)
    pd.testing.assert_frame_equal(ddjax.load_run(tmp_path / "run").predict(path), dense.predict(path))


@pytest.mark.second_tier("integration")
def test_fedavg_stops_at_the_published_distances_in_the_counterexample_of_li_et_al():
    """The distances are those of `plot/example.mat` in github.com/lx10077/fedavgpy."""
    data = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/published_problems.py"))["build_counterexample"]()
    loss = ddjax.DeviceLoss(
        lambda w, d: w @ d[0] @ w / 2 - d[1] @ w + 1e-4 * w @ w, data, start=np.zeros(21), convex=True
    )
    curves = study(loss=loss, local_steps=[1, 5], learning_rate=0.4, rounds=10_000).curves
    distances = curves.groupby("local_steps").distance_to_optimum.last()
    assert distances[1] == pytest.approx(7.52e-8, abs=5e-11)
    assert distances[5] == pytest.approx(0.140215, abs=5e-7)
