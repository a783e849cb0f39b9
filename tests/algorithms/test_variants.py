"""The hooks of FedAvg's variants, and the algorithms that are made of them, beside plain loops."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.loops import drawn_batches, joined, logits, softmax, step_on
from testlib.small import (
    BATCH,
    CLASSES,
    DEVICES,
    DIMENSIONS,
    RATE,
    close,
    compressor,
    make_learners,
    normalized,
    rounds,
    small_problem,
)

import ddjax
from ddjax import stacked
from ddjax.algorithms import Parameters, Update, Variant, Weights, build_fedavg
from ddjax.algorithms.clipping import clipped_average
from ddjax.experiments import build
from ddjax.learning import round_keys
from ddjax.learning.accountant import calibrate_client_noise
from ddjax.networks import Faulty
from ddjax.simulation.faults import with_faults

pytestmark = pytest.mark.usefixtures("float64")
STEPS, ROUNDS = 2, 3


def batches_of(problem, round):
    return drawn_batches(round_keys(jax.random.fold_in(jax.random.key(7), round)).train, problem, STEPS)


def train_all(problem, round, starts):
    trained = []
    for model, batches in zip(
        np.broadcast_to(starts, (DEVICES, *starts.shape[-2:])), batches_of(problem, round), strict=True
    ):
        for rows in batches:
            model = step_on(problem)(model, rows)
        trained.append(model)
    return np.stack(trained)


def gradient(problem, model, rows):
    return (model - step_on(problem)(model, rows)) / RATE


def full_loss(problem, model, device):
    rows = np.asarray(problem.private_indices)[device, : problem.private_counts[device]]
    return -np.log(
        softmax(logits(model, np.asarray(problem.x)[rows]))[np.arange(len(rows)), np.asarray(problem.y)[rows]]
    ).mean()


def with_batch_norm():
    learner = ddjax.supervised_learner(lambda rngs: normalized((DIMENSIONS,), CLASSES, None, rngs), optax.sgd(RATE))
    return ddjax.Population([ddjax.Group(learner, DEVICES)], BATCH, STEPS)


def test_qffl_is_the_loop():
    problem, q = small_problem(), 2.0
    last, states = rounds(ddjax.qffl(make_learners(local_steps=STEPS), q, learning_rate=RATE), problem, ROUNDS)
    model = joined(states[0].params)
    for round in range(ROUNDS):
        losses = [full_loss(problem, model, n) for n in range(DEVICES)]
        pairs = list(zip(losses, (model - train_all(problem, round, model)) / RATE, strict=True))
        model = model - sum(F**q * g for F, g in pairs) / sum(
            q * F ** (q - 1) * (g**2).sum() + F**q / RATE for F, g in pairs
        )
    close(joined(last.params), model, 1e-8)


def test_apfl_is_the_loop():
    problem, algorithm = small_problem(), ddjax.apfl(make_learners(local_steps=STEPS), 0.3, learning_rate=RATE)
    last, states = rounds(algorithm, problem, ROUNDS)
    model = joined(states[0].params)
    local, alphas = [model] * DEVICES, [0.3] * DEVICES
    for round in range(ROUNDS):
        copies = [model] * DEVICES
        for n, batches in enumerate(batches_of(problem, round)):
            for rows in batches:
                copies[n] = step_on(problem)(copies[n], rows)
                g = gradient(problem, alphas[n] * local[n] + (1 - alphas[n]) * copies[n], rows)
                slope = ((local[n] - copies[n]) * g).sum()
                local[n], alphas[n] = local[n] - RATE * alphas[n] * g, np.clip(alphas[n] - RATE * slope, 0, 1)
        model = np.mean(copies, 0)
    mixtures = [alpha * v + (1 - alpha) * model for alpha, v in zip(alphas, local, strict=True)]
    expected = np.stack([softmax(logits(mixture, np.asarray(problem.x_test))) for mixture in mixtures])
    close(algorithm.predict(last, problem.x_test), expected, 1e-9)


def test_pfedme_is_the_loop():
    problem = small_problem()
    last, states = rounds(
        ddjax.pfedme(make_learners(local_steps=STEPS), 3.0, 4, 0.1, server_step_size=1.5), problem, ROUNDS
    )
    model = joined(states[0].params)
    for round in range(ROUNDS):
        copies, personal = [model] * DEVICES, [model] * DEVICES
        for n, batches in enumerate(batches_of(problem, round)):
            for rows in batches:
                for _ in range(4):
                    personal[n] = personal[n] - 0.1 * (
                        gradient(problem, personal[n], rows) + 3 * (personal[n] - copies[n])
                    )
                copies[n] = copies[n] - RATE * 3 * (copies[n] - personal[n])
        model = -0.5 * model + 1.5 * np.average(copies, 0, problem.private_counts)
    close((joined(last.params), joined(last.memory)), (model, np.stack(personal)), 1e-9)


def test_ifca_is_the_loop():
    problem, algorithm = small_problem(), ddjax.ifca(make_learners(local_steps=STEPS), 3)
    last, states = rounds(algorithm, problem, ROUNDS)
    models = np.stack([joined(states[0].params), *joined(states[0].server)])
    for round in range(ROUNDS):
        choices = np.argmin([[full_loss(problem, model, n) for model in models] for n in range(DEVICES)], 1)
        trained = train_all(problem, round, models[choices])
        for cluster in set(choices):
            models[cluster] = trained[choices == cluster].mean(0)
    assert len(set(choices)) > 1
    close(joined(algorithm.extras["devices"](last)[0].params), models[choices], 1e-9)


def test_clipping_is_the_loop():
    problem = small_problem()
    _, (first, second) = rounds(
        ddjax.fedavg(make_learners(local_steps=STEPS), aggregate=clipped_average(0.3)), problem, 1
    )
    updates = train_all(problem, 0, joined(first.params)) - joined(first.params)
    clipped = [update * min(1, 0.3 / np.linalg.norm(update)) for update in updates]
    close(joined(second.params) - joined(first.params), np.average(clipped, 0, problem.private_counts), 1e-9)


@pytest.mark.second_tier("training")
def test_the_noise_of_the_server_has_the_stated_size_and_is_new_in_each_round():
    population = make_learners(("mlp",), optimizer=optax.sgd(0.0))
    _, states = rounds(ddjax.fedavg(population, fraction=0.5, aggregate=clipped_average(0.3, 2.0)), small_problem(), 2)
    noise = np.diff([jax.flatten_util.ravel_pytree(state.params)[0] for state in states], axis=0)
    assert noise.std() == pytest.approx(2.0 * 0.3 / 3, rel=0.05)
    assert abs(np.corrcoef(noise)[0, 1]) < 0.1


def test_client_noise_is_near_the_closed_form_of_the_gaussian_mechanism_and_sampling_lowers_it():
    pytest.importorskip("dp_accounting")
    from scipy.stats import norm

    everyone = calibrate_client_noise(1000, 1000, 50, 4.0, 1e-5)

    def delta(noise):  # Dong, Roth, Su 2022; replacing a client moves the sum by twice the clipping norm
        mu = 2 * np.sqrt(50) / noise
        return norm.cdf(-4 / mu + mu / 2) - np.exp(4) * norm.cdf(-4 / mu - mu / 2)

    assert delta(everyone) < 1e-5 < delta(0.88 * everyone)
    assert calibrate_client_noise(1000, 10, 50, 4.0, 1e-5) < everyone / 5


@pytest.mark.parametrize(("options", "message"), [
    ({"compressor": "sign"}, "does not cover --compressor"),
    ({"mixing": "median"}, "does not cover --mixing"),
    ({"deadline": 5.0}, "does not cover a deadline"),
    ({"delta": 0.1}, "below 0.031"),
    ({"models": "resnet14_batch_norm"}, "running statistics"),
])  # fmt: skip
def test_client_privacy_refuses_what_it_does_not_cover(options, message):
    pytest.importorskip("dp_accounting")
    with pytest.raises(ddjax.InputError, match=message):
        build(algorithm="fedavg", client_epsilon=8.0, **options)


def average_flat(uploads):
    mean = uploads.weights @ stacked.flatten_stacked(uploads.updates)
    return Parameters(stacked.add(uploads.model, stacked.unflatten_stacked(mean, uploads.updates)))


AVERAGES = {
    "weights": lambda uploads: Weights(uploads.examples),
    "updates": lambda uploads: Update(stacked.weighted_sum(uploads.weights, uploads.updates)),
    "parameters": lambda uploads: Parameters(stacked.weighted_sum(uploads.weights, uploads.parameters)),
    "flat": average_flat,
}


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("way", AVERAGES)
def test_each_way_to_write_the_average_is_fedavg_with_batch_norm_compression_and_lost_messages(way):
    problem = small_problem()
    problem = problem._replace(network=Faulty(problem.network, message_loss=0.6))
    hooked, plain = (
        rounds(
            with_faults(
                ddjax.fedavg(with_batch_norm(), fraction=0.5, compressor=compressor("top_k:0.5"), aggregate=hook)
            ),
            problem,
            6,
        )[0]
        for hook in (AVERAGES[way], None)
    )
    close(hooked.params, plain.params, 1e-9)


@pytest.mark.second_tier("training")
def test_operations_on_stacks_leave_out_running_statistics():
    params = with_batch_norm().init(jax.random.key(0))[0].params
    flat = np.asarray(stacked.flatten_stacked(stacked.without_statistics(params)))
    assert flat.shape[1] == stacked.flatten_stacked(params).shape[1] - 8
    close(stacked.norms(params), np.linalg.norm(flat, axis=1))
    close(stacked.inner_products(params, jax.tree.map(lambda leaf: leaf[2], params)), flat @ flat[2])


@pytest.mark.second_tier("training")
def test_hooks_get_the_round_and_a_key_and_further_arrays_are_counted():
    def aggregate(uploads, round, key):
        seen = uploads.ids.astype(jnp.int32), uploads.reports["round"], uploads.losses
        return Weights(uploads.weights, (*seen, round, jax.random.uniform(key)))

    variant = Variant(
        init=lambda key, params, problem: (
            (*jnp.zeros((2, 3), jnp.int32), jnp.zeros(3), jnp.int32(0), jnp.zeros(())),
            (),
        ),
        report=lambda clients, params, steps, round: {
            "round": jnp.full(3, round),
            "sketch": jnp.ones((3, 7), jnp.int8),
        },
        share=lambda params, server: jnp.ones(5),
        aggregate=aggregate,
    )
    algorithm, problem = build_fedavg(make_learners(), "mine", variant, fraction=0.5), small_problem()
    _, states = rounds(algorithm, problem, 3)
    ids, reported, losses, round, _ = states[3].server
    assert (reported.tolist(), round, len(set(ids.tolist()))) == ([2, 2, 2], 2, 3)
    assert (losses > 0).all()
    assert len({float(state.server[-1]) for state in states}) == 4
    last = ddjax.run(algorithm, problem, key=jax.random.key(0), rounds=2, eval_every=2)[1][-1]
    assert (sum(last.bytes.sent), last.bytes.server) == (2 * 3 * (18 * 8 + 4 + 7 + 8), 2 * 3 * (18 + 5) * 8)


def test_frozen_parameters_are_neither_trained_nor_decayed_nor_sent():
    population = make_learners(optimizer=optax.adamw(0.1, weight_decay=0.5))
    algorithm = build_fedavg(
        population, "mine", Variant(is_frozen=lambda name: "kernel" in name), compressor=compressor("identity")
    )
    last, states = rounds(algorithm, small_problem(), 2)
    np.testing.assert_array_equal(last.params["dense"]["kernel"], states[0].params["dense"]["kernel"])
    assert last.params["dense"]["bias"].any()
    assert algorithm.message_bytes(small_problem()).up == {"parameters": CLASSES * 8}


def low_rank_population():
    from flax import nnx

    class LowRank(nnx.Module):
        def __init__(self, rngs):
            self.lora_A = nnx.Param(jax.random.normal(rngs.params(), (2, DIMENSIONS)))
            self.lora_B = nnx.Param(jnp.zeros((CLASSES, 2)))

        def __call__(self, x):
            return x @ (self.lora_B[...] @ self.lora_A[...]).T

    return ddjax.Population([ddjax.Group(ddjax.supervised_learner(LowRank, optax.sgd(RATE)), DEVICES)], BATCH, STEPS)


@pytest.mark.parametrize("name", ["ffa_lora", "fedsa_lora"])
def test_the_variants_of_lora_are_the_loop(name):
    problem, algorithm = small_problem(), getattr(ddjax, name)(low_rank_population())
    last, states = rounds(algorithm, problem, ROUNDS)
    frozen = name == "ffa_lora"
    a, b = np.asarray((states[0].params if frozen else states[0].common)["lora_A"]), np.zeros((DEVICES, CLASSES, 2))
    for round in range(ROUNDS):
        copies = np.stack([a] * DEVICES)
        for n, batches in enumerate(batches_of(problem, round)):
            for rows in batches:
                g = gradient(problem, np.pad(b[n] @ copies[n], [(0, 0), (0, 1)]), rows)[:, :-1]
                b[n], copies[n] = b[n] - RATE * g @ copies[n].T, copies[n] - RATE * b[n].T @ g * (not frozen)
        a = np.average(copies, 0, problem.private_counts)
        b[:] = np.average(b, 0, problem.private_counts) if frozen else b
    expected = np.stack([softmax(np.asarray(problem.x_test) @ (own @ a).T) for own in b])
    close(algorithm.predict(last, problem.x_test), expected, 1e-9)
    assert algorithm.message_bytes(problem).up == {"parameters": 8 * 2 * (CLASSES if frozen else DIMENSIONS)}


BACKDOOR = {"devices": 10, "models": "linear", "partition": "iid", "rounds": 30, "local_steps": 5, "verbose": False}


def test_a_backdoor_stamps_half_of_the_byzantine_examples_and_all_test_examples_of_other_classes():
    options = {"algorithm": "dsgd", "devices": 4, "models": "linear", "partition": "iid"}
    clean, attacked = (build(**options, byzantine=spec) for spec in (None, "backdoor:0.25"))
    changed = (np.asarray(clean.problem.x) != np.asarray(attacked.problem.x)).any((1, 2))
    (device,) = np.flatnonzero(~np.asarray(attacked.algorithm.extras["scored"]))
    rows = np.asarray(clean.problem.private_indices)[device, : clean.problem.private_counts[device] : 2]
    assert sorted(rows) == np.flatnonzero(changed).tolist()
    assert not np.asarray(attacked.problem.y)[rows].any()
    tests, expected = (
        np.asarray(attacked.problem.triggered_test[0]),
        np.asarray(clean.problem.x_test)[np.asarray(clean.problem.y_test) != 0],
    )
    expected[:, -2:, -2:] = expected.max()
    np.testing.assert_array_equal(tests, expected)


@pytest.mark.second_tier("training")
def test_model_replacement_strengthens_a_backdoor_and_clipping_weakens_it():
    rates = [
        ddjax.train(**BACKDOOR, algorithm="fedavg", byzantine=spec, update_clipping_norm=norm).summary[
            "attack_success_rate"
        ]
        for spec, norm in (("backdoor:0.1", 0), ("backdoor:0.1:5", 0), ("backdoor:0.1:5", 0.1))
    ]
    assert rates[1] > max(rates[0], rates[2]) + 0.1
    with pytest.raises(ddjax.InputError, match="model replacement scales"):
        ddjax.train(**BACKDOOR, algorithm="distillation", byzantine="backdoor:0.1:5")


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_personalized_models_are_stored_and_predict_as_they_were_scored(tmp_path):
    run = ddjax.train(algorithm="apfl", devices=3, models="linear", rounds=20, output_dir=tmp_path, verbose=False)
    data = ddjax.load_dataset("digits")
    scores = [(ddjax.load_run(tmp_path).predict(data.x_test, n)["class"] == data.y_test).mean() for n in range(3)]
    assert (min(scores), max(scores)) == pytest.approx((run.summary["accuracy_min"], run.summary["accuracy_max"]))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("name", ["apfl", "pfedme", "ifca", "qffl"])
def test_a_device_that_misses_the_model_neither_trains_nor_answers(name):
    settings = {"models": "linear", "devices": 4, "rounds": 6, "message_loss": 0.5, "verbose": False}
    lossy, average = (ddjax.train(algorithm=algorithm, **settings).summary for algorithm in (name, "fedavg"))
    assert 0 < lossy["device_steps"] == average["device_steps"] < 4 * 6
