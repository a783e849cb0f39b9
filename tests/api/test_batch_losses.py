"""Losses of a whole minibatch and metrics of a whole test set, compared with plain loops and with scikit-learn."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen
from flax.training.train_state import TrainState
from scipy.special import softmax
from sklearn.metrics import f1_score, roc_auc_score
from test_own_loss import (
    IMAGES,
    LABELS,
    RUN,
    TEST,
    TEXTS,
    X,
    approx,
    assert_close,
    fedavg_loop,
    initialize,
    split,
    take,
)

import ddjax
from ddjax.experiments import build
from ddjax.learning.own_loss import make_task

pytestmark = pytest.mark.usefixtures("sketched")

cross_entropy = optax.softmax_cross_entropy_with_integer_labels
FEDAVG = RUN | {"algorithm": "fedavg", "reference_dataset": "none"}
MANY = np.random.default_rng(1).normal(size=(240, 6)).astype(np.float32)


class Towers(linen.Module):
    @linen.compact
    def __call__(self, x):
        similarities = linen.Dense(3)(x[:, :4]) @ linen.Dense(3)(x[:, 2:]).T
        return similarities, self.param("scales", linen.initializers.ones, 7)


def contrastive(outputs, y, mask=None):
    similarities, scales = outputs
    logits = jnp.where(True if mask is None else mask, scales.mean() * similarities, -jnp.inf)
    return cross_entropy(logits, jnp.arange(len(y)))


def cox(risks, y, mask=None):
    counts = True if mask is None else mask
    at_risk = (y["time"] >= y["time"][:, None]) & counts
    terms = jax.nn.logsumexp(jnp.where(at_risk, risks.T, -1e9), 1) - risks[:, 0]
    return terms.mean(where=y["event"] & counts)


def retrieval_loss(outputs, y):
    return cross_entropy(outputs @ y.T, jnp.arange(len(y)))


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("model", "loss", "y"),
    [(Towers(), contrastive, LABELS), (linen.Dense(1), cox, {"time": X[:, 0], "event": X[:, 1] > -0.5})],
)
def test_a_joint_loss_on_unequal_devices_equals_a_loop(model, loss, y):
    start = initialize(model, X)
    metrics = {"again": lambda outputs, y: loss(outputs, y).mean()}
    run = ddjax.train(**FEDAVG, dataset=split(X, y), models=model, weights=start, loss=loss, metrics=metrics)
    expected = fedavg_loop(model, loss, start, X, y)
    assert_close(run.variables(), expected)
    test_loss = jax.jit(loss)(model.apply(expected, X[TEST]), take(y, TEST)).mean()
    assert [run.summary["test_loss_mean"], run.summary["again_mean"]] == [approx(test_loss)] * 2


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({}, "padded; give it the argument mask"),
        ({"loss": lambda f, y, mask: retrieval_loss(f, y).mean(where=mask)}, "still depends on the examples whose"),
        ({"batch_size": 4, "micro_batch": 2}, "splits a minibatch"),
        ({"batch_size": 4, "epsilon": 5}, "clips the gradient of each example"),
        ({"batch_size": 4, "algorithm": "ifca"}, "needs the loss of each example"),
        ({"batch_size": 4, "metrics": {"auc": roc_auc_score}}, r"numpy=True"),
        ({"batch_size": 4, "metrics": {"all": ddjax.Metric(np.subtract, numpy=True)}}, "must return one number"),
        ({"weights": TrainState(0, None, {}, None, ())}, r"state\.params"),
    ],
)
def test_what_cannot_serve_a_joint_function_is_refused(change, message, tmp_path):
    settings = FEDAVG | {"dataset": split(X, X[:, :3]), "models": linen.Dense(3), "loss": retrieval_loss}
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.train(**settings | change, output_dir=tmp_path)
    assert not (tmp_path / "config.json").exists()


def test_a_mean_does_not_hide_broadcasting_and_a_metric_may_need_many_examples():
    metrics = {"top": lambda f, y: y[jax.lax.top_k(f[:, 0], 20)[1]].mean()}
    settings = {"dataset": (MANY, MANY[:, 0]), "models": linen.Dense(1), "algorithm": "local", "devices": 2}
    with pytest.raises(ddjax.InputError, match="the loss broadcasts"):
        build(**settings, loss=lambda f, y: ((f - y) ** 2).mean())
    with pytest.raises(ddjax.InputError, match="the loss broadcasts"):
        build(**settings | {"dataset": (MANY, {"t": MANY[:, :1]})}, loss=lambda f, y: ((f[:, 0] - y["t"]) ** 2).mean())

    def ranking_loss(f, y):
        return jnp.where(y[:, None] > y, jax.nn.softplus(f[:, 0] - f), 0).mean()

    build(**settings, loss=ranking_loss, metrics=metrics)


@pytest.mark.second_tier("integration")
def test_joint_scores_follow_their_definitions_on_all_test_sets():
    def recall(outputs, y):
        return (outputs @ y.T).argmax(1) == jnp.arange(len(y))

    model = linen.Dense(3)
    start = initialize(model, X)
    y = np.asarray(model.apply(start, MANY))
    test = MANY[90:], y[90:]
    settings = {"algorithm": "dsgd", "devices": 3, "rounds": 0, "private_test": 0.3, "reference_size": 6}
    settings |= {"dataset": (MANY[:90], y[:90], *test), "extra_test": test, "models": model, "weights": start}
    run = build(**settings, loss=retrieval_loss, metrics=recall)
    (evaluation,) = run.run()
    y = np.asarray(model.apply(start, run.problem.x_test))
    expected = np.concatenate([retrieval_loss(part, part) for part in (y[:64], y[64:])]).mean()
    np.testing.assert_allclose([*evaluation.score, evaluation.average_score, evaluation.ensemble_score], expected, 1e-4)
    for name in ("recall", "recall_extra"):
        np.testing.assert_allclose(evaluation.further_scores[name], recall(y, y).mean(), 1e-5)
    x, _, holders = map(np.asarray, run.problem.private_test)
    held = model.apply(start, x[holders == 2])
    assert evaluation.private_score[2] == approx(retrieval_loss(held, held).mean())
    assert evaluation.further_scores["recall_private"][2] == approx(recall(held, held).mean())


@pytest.mark.second_tier("integration")
def test_metrics_equal_those_of_the_exported_models():
    y = (MANY[:, 0] + MANY[:, 1] ** 2 > 1).astype(int)
    metrics = {
        "f1": ddjax.Metric(lambda logits, y: f1_score(y, logits.argmax(1)), numpy=True),
        "accuracy": lambda logits, y: jnp.where(y > 0, logits.argmax(1) == y, jnp.nan),
    }
    settings = RUN | {"algorithm": "local", "devices": 3, "models": "linear:2+mlp_4:1", "partition": "iid"}
    with pytest.warns(UserWarning, match="the metric accuracy is undefined"):
        run = ddjax.train(**settings, dataset=(MANY[:90], y[:90], MANY[90:], y[90:]), metrics=metrics)
    classes = np.array([run.models[n](MANY[90:]).argmax(1) for n in range(3)])
    assert run.summary["f1_mean"] == approx(np.mean([f1_score(y[90:], row) for row in classes]))
    assert run.summary["accuracy_mean"] == approx(classes[:, y[90:] > 0].mean())


@pytest.mark.second_tier("integration")
def test_a_sweep_names_the_trials_whose_score_is_undefined():
    metrics = {"size": ddjax.Metric(lambda f, y: np.nan if abs(f).max() > 50 else abs(f).max(), numpy=True)}
    settings = FEDAVG | {"dataset": (MANY, MANY[:, 0] > 0), "models": "linear", "devices": 2, "optimizer": "sgd"}
    settings |= {"partition": "iid", "validation_examples": 20, "rounds": 1, "learning_rate": [0.1, 1000]}
    with pytest.warns(UserWarning, match="undefined") as caught:
        results = ddjax.sweep(**settings, metrics=metrics, select="size_mean@validation")
    assert any("in these trials: learning_rate=1000" in str(warning.message) for warning in caught)
    assert results["learning_rate"].eq(0.1).all()


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    "draw", [{"batch_size": 0}, {}, {"local_epochs": 2}, {"local_epochs": 1, "micro_batch": 2}, {"epsilon": 5}]
)
def test_no_device_sees_an_example_of_another(draw):
    """NaN survives the weight 0, so it shows any use of the first device's examples."""
    dataset = {"train": [(X[:13], LABELS[:13]), (X[13:18], LABELS[13:18])], "test": (X[TEST], LABELS[TEST])}
    settings = {"algorithm": "local", "models": "linear", "reference_dataset": "none", "batch_size": 3, "rounds": 1}
    run = build(mesh=ddjax.backend.sharding.make_device_mesh(jax.devices()[:1]), dataset=dataset, **settings | draw)
    x = np.asarray(run.problem.x).copy()
    x[run.problem.private_indices[0]] = np.nan

    @jax.jit
    def train(key, problem):
        return run.algorithm.round(key, run.algorithm.init(key, problem), problem)[0].devices[0].params

    for leaf in jax.tree.leaves(train(jax.random.key(0), run.problem._replace(x=x))):
        assert np.isfinite(leaf[1]).all()


class Tagger(linen.Module):
    @linen.compact
    def __call__(self, x):
        features = linen.Embed(30, 4)(x["input_ids"])
        self.sow("intermediates", "balance", features.mean())
        return {"features": linen.sigmoid(features), "logits": linen.Dense(3)(features)}


@pytest.mark.second_tier("integration")
def test_distillation_of_named_logits_does_not_depend_on_the_length_of_the_padding(capsys):
    def loss(outputs, y):
        return cross_entropy(outputs["logits"], y).mean(1, where=y > 0)

    def distill(padding):
        x = jax.tree.map(lambda array: np.pad(array, [(0, 0), (0, padding)]), TEXTS)
        y = (1 + x["input_ids"] % 2) * x["attention_mask"]
        settings = RUN | {"dataset": split(x, y), "reference_dataset": x, "verbose": True}
        return ddjax.train(**settings, models=Tagger(), loss=loss, position_mask="attention_mask")

    short, long = distill(0), distill(4)
    assert short.summary["distillation_loss"] == approx(long.summary["distillation_loss"]) != 0
    assert_close(short.variables(0), long.variables(0))
    assert_close(short.models[0](TEXTS), softmax(Tagger().apply(short.variables(0), TEXTS)["logits"], -1))
    said = " ".join(capsys.readouterr().out.split())
    assert "sows balance" in said
    assert "the accuracy leaves out the label 0" in said


def test_the_soft_decisions_of_each_position_have_the_temperature():
    task = make_task((2, 3), has_logits=True)
    expected = softmax(X.reshape(-1, 2, 3) / 4, -1).reshape(X.shape)
    assert_close([task.decision(X, 4), *task.compared(X, 4)], [expected, np.log(expected), expected])


@pytest.mark.second_tier("integration")
def test_a_built_in_model_keeps_its_scaling_and_augmentation_with_one_hot_labels():
    settings = FEDAVG | {"models": "linear", "augment": "flip"}
    expected = ddjax.train(**settings, dataset=split(IMAGES, LABELS))
    run = ddjax.train(**settings, dataset=split(IMAGES, np.eye(3)[LABELS]), loss=optax.softmax_cross_entropy)
    assert_close(softmax(run.models[0](IMAGES), -1), expected.models[0](IMAGES))


def test_a_loss_that_is_not_finite_before_any_step_gets_no_advice_on_the_learning_rate():
    labels = np.where(np.arange(24) == 3, 255, LABELS)
    with pytest.raises(ddjax.DivergedError, match=r"before any step; look for a label .* in the loss$"):
        ddjax.train(**FEDAVG, dataset=split(X, labels), models=linen.Dense(3), loss=cross_entropy)
