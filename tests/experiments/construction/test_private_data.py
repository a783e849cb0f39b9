"""With differential privacy, nothing but noisy gradients depends on an example of a device."""

import json
import signal

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from flax import nnx
from safetensors import safe_open

import ddjax
from ddjax.algorithms import ALGORITHMS, AlgorithmEntry, dsgd
from ddjax.algorithms.registry import MIXING, TRAINING
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.experiments.construction.experiment import trace_private_steps
from ddjax.learning import calibrate_dp_noise

PRIVATE = {"epsilon": 1, "algorithm": "fedavg", "models": "linear", "devices": 2, "rounds": 2, "host_devices": 1}
RNG = np.random.default_rng(0)
X = RNG.normal(size=(80, 3)).astype("float32")
Y = np.arange(80) % 2


def make_patients(rows, seed):
    rng = np.random.default_rng(seed)
    age = rng.normal(50, 12, rows).round(1)
    age[1::7] = np.nan
    return pd.DataFrame({"age": age, "ward": rng.choice(["east", "west"], rows), "ill": ["no", "yes"] * (rows // 2)})


def read_published(folder):
    config = json.loads((folder / "config.json").read_text("utf-8"))
    del config["flags"]["output_dir"]
    with safe_open(next(folder.glob("models/*.safetensors")), "numpy") as file:
        return config, file.metadata(), (folder / "partition.csv").read_text("utf-8")


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("source", ["test set", "reference table"])
def test_neighbouring_tables_give_the_same_records(tmp_path, source):
    table = make_patients(60, 0)
    neighbour = table.copy()
    neighbour.loc[0] = 187.3, "isolation", "yes"
    public = make_patients(30, 1)
    public.loc[0, "ward"] = "isolation"
    public.loc[2, "ward"] = "north"
    settings = PRIVATE | {"target_column": "ill", "partition": "iid", "verbose": False}
    settings["reference_dataset"] = "none" if source == "test set" else public.drop(columns="ill")
    test = public if source == "test set" else make_patients(30, 2)
    records = []
    for name, train in {"first": table, "second": neighbour}.items():
        ddjax.train(dataset={"train": train, "test": test}, output_dir=tmp_path / name, **settings)
        records.append(read_published(tmp_path / name))
    assert records[0] == records[1]
    data = records[0][0]["data"]
    ages = public["age"].fillna(public["age"].median())
    assert data["columns"][0]["filled"] == pytest.approx(public["age"].median())
    assert data["standardized"]["inputs"]["offset"][0] == pytest.approx(ages.mean())
    assert data["columns"][1]["categories"] == ["east", "isolation", "north", "west"]
    (tmp_path / "first" / "private_digests.json").unlink()
    assert len(ddjax.load_run(tmp_path / "first", []).predict(test)) == 30


def test_a_reference_set_of_the_training_data_gives_the_scales():
    table = make_patients(80, 0).dropna().assign(cost=lambda table: 300 * table["age"]).drop(columns="ill")
    experiment = build(dataset=table, target_column="cost", learning_rate=0.1, **PRIVATE)
    reference = np.asarray(experiment.problem.reference)[:, 0]
    assert (reference.mean(), reference.std()) == pytest.approx((0, 1), abs=1e-5)
    scalings = experiment.facts["standardized"]
    assert scalings["targets"]["offset"][0] == pytest.approx(300 * scalings["inputs"]["offset"][0])


def test_the_longest_text_does_not_set_the_length():
    texts = pd.DataFrame({"text": [f"word {n} and more" for n in range(40)], "label": Y[:40]})
    experiment = build(dataset=texts, target_column="label", input_key="text", **PRIVATE | {"models": "embedding_bag"})
    assert experiment.facts["inputs"]["shape"] == [64]


def test_clients_keep_their_examples_and_need_public_ones_for_a_reference_set_or_a_scale():
    clients = [(X[:40], Y[:40]), (X[40:], Y[40:])]
    assert build(dataset=clients, **PRIVATE).facts["examples"]["reference"] == 0
    with pytest.raises(InputError, match="cannot take the devices' examples; give public examples"):
        build(dataset=clients, **PRIVATE | {"algorithm": "distillation"})
    large = [(100 * x, y) for x, y in clients]
    with pytest.raises(InputError, match="takes the scale of the inputs from public examples"):
        build(dataset=large, **PRIVATE)
    public = 100 * X[:20] + 7
    scaling = build(dataset=large, reference_dataset=public, **PRIVATE).facts["standardized"]["inputs"]
    assert scaling["offset"] == pytest.approx(public.mean(0), rel=1e-5)
    images = [(RNG.integers(0, 99, (40, 4, 4), np.uint8), y) for _, y in clients]
    assert build(dataset=images, **PRIVATE).facts["standardized"]["inputs"]["scale"] == 255


def test_a_class_of_one_private_example_is_refused():
    with pytest.raises(InputError, match="only one device has the class '2'"):
        build(dataset=(X, np.r_[2, Y[1:]], X[:9], Y[:9]), reference_dataset="none", **PRIVATE)


def flatten(run):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(run.variables())])


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.parametrize("level", ["epsilon", "client_epsilon"])
def test_the_noise_is_secret_unless_a_seed_is_given(tmp_path, level):
    settings = PRIVATE | {"epsilon": 0, level: 1, "dataset": (X, Y), "eval_every": 1, "verbose": False}
    key = "privacy" if level == "epsilon" else "client_privacy"
    seeded = [ddjax.train(seed=0, **settings) for _ in range(2)]
    np.testing.assert_array_equal(*map(flatten, seeded))
    assert seeded[0].summary[key]["simulated"]

    def interrupt(metrics):
        if metrics["round"] == 1:
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        ddjax.train(output_dir=tmp_path, callbacks=[interrupt], **settings)
    with pytest.raises(InputError, match="changed"):
        ddjax.train(output_dir=tmp_path, resume=True, **settings | {"dataset": (X + 1, Y)})
    resumed, again = (ddjax.train(output_dir=tmp_path, resume=True, **settings) for _ in range(2))
    assert not resumed.summary[key]["simulated"]
    np.testing.assert_array_equal(flatten(resumed), flatten(again))
    assert len({flatten(run).tobytes() for run in (seeded[0], resumed, ddjax.train(**settings))}) == 3


class Rooted(nnx.Module):
    """A model that is not defined for inputs below −50."""

    def __init__(self, rngs):
        self.layer = nnx.Linear(3, 2, rngs=rngs)

    def __call__(self, x):
        return self.layer(jnp.log(x + 50))


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("models", "value"), [("linear", 1e7), (Rooted, -100)])
@pytest.mark.parametrize("level", ["epsilon", "client_epsilon"])
def test_private_outliers_do_not_end_a_run(level, models, value):
    x = X[:40].copy()
    x[:20, 0] = value  # some are trained on, and some are in the local test set
    settings = PRIVATE | {"epsilon": 0, level: 8, "models": models, "private_test": 0.3, "batch_size": 0, "seed": 0}
    settings |= {"personal_steps": 1} if level == "client_epsilon" else {}
    data = {"train": [(x, Y[:40]), (X[40:], Y[40:])], "test": (X[:9] / 2, Y[:9])}
    run = ddjax.train(dataset=data, standardize="none", verbose=False, **settings)
    assert np.isfinite(flatten(run)).all()


def repeat_in_python(train, key, state):
    for part in jax.random.split(key, 3):
        state = train(part, state)
    return state


def repeat_in_scan(train, key, state):
    return jax.lax.fori_loop(0, 3, lambda n, state: train(jax.random.fold_in(key, n), state), state)


def repeat_in_branches(train, key, state):
    return jax.lax.cond(state.round > 0, lambda: repeat_in_python(train, key, state), lambda: state)


def repeat_with_one_key(train, key, state):
    return train(key, train(key, train(jax.random.key(0), state)))


def repeat_while(train, key, state):
    return jax.lax.fori_loop(0, state.round, lambda n, state: train(jax.random.fold_in(key, n), state), state)


def repeat_in_vmap(train, key, state):
    return jax.tree.map(lambda leaf: jnp.take(leaf, 0, 0), jax.vmap(train, (0, None))(jax.random.split(key), state))


def build_repeating(repeat):
    def make(population, mixer):
        once = dsgd.dsgd(population, mixer)

        def round(key, state, problem):
            def train(key, state):
                return once.round(key, state, problem)[0]._replace(round=state.round)

            first, last = jax.random.split(key)
            return once.round(last, repeat(train, first, state), problem)

        return once._replace(round=round)

    ALGORITHMS.add(AlgorithmEntry(repeat.__name__, make, uses=(*TRAINING, *MIXING), mixes="parameters"))
    return build(dataset=(X, Y), local_steps=2, **PRIVATE | {"algorithm": repeat.__name__})


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("repeat", [repeat_in_python, repeat_with_one_key, repeat_in_branches])
def test_the_noise_covers_every_pass_of_a_round(repeat):
    experiment = build_repeating(repeat)
    assert experiment.private_steps == 2 * 4 * 2
    expected = calibrate_dp_noise(experiment.problem, experiment.population, rounds=2 * 4, epsilon=1)
    np.testing.assert_array_equal(experiment.problem.protection.noise_multiplier, expected.protection.noise_multiplier)


@pytest.mark.parametrize(
    ("repeat", "reason"),
    [
        (repeat_in_scan, "scan, which can repeat the noise; .* in a Python loop"),
        (repeat_while, "while"),
        (repeat_in_vmap, "vmap"),
    ],
)
def test_steps_that_cannot_be_accounted_are_refused(repeat, reason):
    with pytest.raises(InputError, match=reason):
        build_repeating(repeat)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("algorithm", sorted(ALGORITHMS.own))
def test_built_in_algorithms_train_once_in_a_round(algorithm):
    try:
        experiment = build(local_steps=2, **PRIVATE | {"algorithm": algorithm, "devices": 4, "models": "mlp_8"})
    except InputError:
        assert algorithm not in ("distillation", "dsgd", "fedavg")  # most others refuse DP-SGD
        return
    assert trace_private_steps(experiment) <= experiment.private_steps
