"""Masks, chosen examples, dtypes and the server's arrays in `ddjax.method`, against NumPy and counts by hand."""

import warnings
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.fedavg import draw_clients
from ddjax.extensions.methods.algorithm import Method, run_dry
from ddjax.extensions.methods.entries import make_method_entry
from ddjax.extensions.methods.oracle import Sampling
from ddjax.learning import round_keys
from ddjax.mixing.compression import declare_unbiased, top_k

N, P, ETA, ROUNDS, DECAY = 4, 5, 0.05, 12, 0.1
SIZES, DENSE, TOP_2 = np.array([3, 7, 4, 6]), 64 * P, 2 * (64 + 8)
RNG = np.random.default_rng(0)
DATA = [(RNG.normal(size=(size, P)), RNG.normal(size=size)) for size in SIZES]
W = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
LOSS = ddjax.DeviceLoss(lambda x, d: ((d[0] @ x - d[1]) ** 2).mean() / 2, DATA, np.zeros(P), finite_sum=True)
SETTINGS = {"loss": LOSS, "learning_rate": ETA, "rounds": ROUNDS, "weight_decay": DECAY, "precision": "float64"}
study = partial(ddjax.convergence, **SETTINGS, points=999, verbose=False)


def gradient(n, x, rows=slice(None)):
    a, b = (array[rows] for array in DATA[n])
    return a.T @ (a @ x - b) / len(b) + DECAY * x


def value(n, x, rows=slice(None)):
    a, b = (array[rows] for array in DATA[n])
    return np.mean((a @ x - b) ** 2) / 2 + DECAY / 2 * x @ x


def gradients(x):
    return np.array([*map(gradient, range(N), np.broadcast_to(x, (N, P)), strict=True)])


def top(x):
    return x * (abs(x) >= np.sort(abs(x))[..., [-2]])


def check(curves, x, **costs):
    """Compare the last round with the models `x` and with costs."""
    last, x = curves.iloc[-1], np.atleast_2d(x)
    assert last.objective == pytest.approx(np.mean([value(n, x.mean(0)) for n in range(N)]), rel=1e-12)
    assert last.consensus_error == pytest.approx(x.var(0).sum(), abs=1e-12)
    assert {name: last[name] for name in costs} == costs


def draw_half(round):
    """Return the mask of the devices that FedAvg draws with the seed 0."""
    with jax.enable_x64(True):
        key = jax.random.fold_in(jax.random.fold_in(jax.random.key(0), 1), round)
        return np.isin(np.arange(N), draw_clients(round_keys(key).mix, N, N // 2))


def make_recorder():
    """Return round → arrays, and the function with which a method fills it; JAX passes them with 32 bits."""
    seen = {}
    return seen, partial(jax.debug.callback, lambda round, *arrays: seen.update({int(round): [*map(np.array, arrays)]}))


def test_saga_with_gradient_tracking_equals_its_loop():
    seen, record = make_recorder()

    @ddjax.method(state=lambda x, net: {"table": net.example_grads(x), "y": 0 * x, "g": 0 * x})
    def gt_saga(s, net, step_size):
        record(s.round, rows := net.sample())
        new, place = net.example_grads(s.x, examples=rows), (jnp.arange(N)[:, None], rows)
        g = (new - s.table[place]).mean(1) + s.table.sum(1) / net.num_examples[:, None]
        x, y = net.mix(s.x, s.y + g - s.g)
        return {"x": x - step_size * y, "y": y, "g": g, "table": s.table.at[place].set(new)}

    curves = study(algorithm=gt_saga, batch_size=2).curves
    x, y, old = np.zeros((3, N, P))
    tables = [np.array([gradient(n, x[n], [i]) for i in range(SIZES[n])]) for n in range(N)]
    for round in range(ROUNDS):
        g = np.zeros((N, P))
        for n, rows in enumerate(seen[round][0]):
            new = [gradient(n, x[n], [i]) for i in rows]
            g[n], tables[n][rows] = np.mean(new - tables[n][rows], 0) + tables[n].mean(0), new
        y, old = W @ (y + g - old), g
        x = W @ x - ETA * y
    costs = {"examples": SIZES.sum() + ROUNDS * N * 2, "gradient_evaluations": N * (1 + ROUNDS)}
    check(curves, x, **costs, communications=ROUNDS, bits_up=ROUNDS * 2 * 2 * N * DENSE)
    assert {*np.concatenate([seen[round][0][1] for round in seen])} == {*range(SIZES[1])}


def test_federated_reshuffling_with_partial_participation_equals_its_loop():
    seen, record = make_recorder()

    @ddjax.method
    def fed_rr(s, net, step_size):
        active, epoch = net.participants, net.shuffle()
        x = net.broadcast(s.x[0], mask=active)
        x = net.for_each(epoch, lambda x, batch: x - step_size * net.grad(x, examples=batch, mask=active), x)
        record(s.round, epoch, net.loss(x, mask=active), net.loss(x, examples=epoch[0]))
        return {"x": net.upload(x, mask=active)}

    curves, x, active = study(algorithm=fed_rr, batch_size=2, participation=0.5).curves, np.zeros(P), []
    for round in range(ROUNDS):
        (epoch, losses, first), models = seen[round], []
        for n in np.flatnonzero(draw_half(round)):
            order, local = epoch[:, n].ravel()[: SIZES[n]], x
            assert sorted(order) == [*range(SIZES[n])]
            for start in range(0, SIZES[n], 2):
                local = local - ETA * gradient(n, local, order[start : start + 2])
            assert [losses[n], first[n]] == pytest.approx([value(n, local), value(n, local, order[:2])], rel=1e-6)
            models.append(local)
            active.append(n)
        x = np.mean(models, 0)
    assert len({seen[round][0].tobytes() for round in seen}) == ROUNDS
    costs = {"examples": SIZES[active].sum(), "gradient_evaluations": np.ceil(SIZES[active] / 2).sum()}
    check(curves, x, **costs, bits_up=ROUNDS * 2 * DENSE, bits_down=ROUNDS * 2 * DENSE)


@pytest.mark.second_tier("extensions")
def test_a_sample_is_the_minibatch_of_other_algorithms():
    @ddjax.method
    def sampling(s, net, step_size):
        return {"x": net.mix(s.x - step_size * net.grad(s.x, examples=net.sample()))}

    curves = study(algorithm=[sampling, "dsgd"], batch_size=3).curves.set_index("algorithm")
    for name in "objective", "examples":
        np.testing.assert_allclose(curves[name]["sampling"], curves[name]["dsgd"], rtol=1e-12)


def test_ef21_with_partial_participation_equals_its_loop():
    curves = study(algorithm="ef21", compressor="top_k:2", participation=0.5).curves
    g = gradients(x := np.zeros(P))
    for round in range(ROUNDS):
        x, active = x - ETA * g.mean(0), draw_half(round)
        g[active] += top(gradients(x) - g)[active]
    costs = {"bits_up": N * DENSE + ROUNDS * 2 * TOP_2, "bits_down": ROUNDS * 2 * DENSE}
    check(curves, x, **costs, gradient_evaluations=N + ROUNDS * 2)


def test_marina_with_partial_participation_equals_its_loop_and_computes_no_gradient_twice():
    compressor = declare_unbiased(top_k(2), lambda size: 0.5)  # which a loop can repeat
    curves = study(algorithm="marina", compressor=compressor, participation=0.5).curves
    coins = np.diff(curves.bits_up.clip(N * DENSE)) == N * DENSE
    g, points = gradients(x := np.zeros(P)).mean(0), {(n, 0) for n in range(N)}
    for round, coin in enumerate(coins):
        last, x, active = x, x - ETA * g, draw_half(round) | coin
        g = gradients(x).mean(0) if coin else g + top(gradients(x) - gradients(last))[active].mean(0)
        points |= {(n, t) for n in np.flatnonzero(active) for t in ([round + 1] if coin else [round, round + 1])}
    assert 0 < coins.sum() < ROUNDS
    bits = (1 + coins.sum()) * N * DENSE + (~coins).sum() * 2 * TOP_2
    check(curves, x, bits_up=bits, gradient_evaluations=len(points), examples=sum(SIZES[n] for n, _ in points))


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(("name", "probability"), [("marina", 1 / 6), ("l_svrg", 1 / 5)])
def test_the_default_probability_balances_full_gradients_and_minibatches(name, probability):
    """The devices have five examples on average, and a minibatch has one."""
    rounds, settings = 4000, {"compressor": "identity"} if name == "marina" else {}
    last = study(algorithm=name, batch_size=1, rounds=rounds, learning_rate=1e-3, points=9, **settings).curves.iloc[-1]
    heads = (last.examples - last.gradient_evaluations) / (SIZES.sum() - N) - 1
    assert heads / rounds == pytest.approx(probability, abs=0.015)


@pytest.mark.second_tier("extensions")
def test_computed_masks_select_links_and_senders():
    @ddjax.method
    def lazy(s, net, step_size):
        losses, g = net.value_and_grad(s.x)
        x = net.mix(s.x - step_size * g, mask=jnp.arange(N) != s.round % N)
        x = x + 0.1 * net.mix(x, senders=losses > 0.4)
        return {"x": net.average(x, mask=jnp.arange(N) < s.round % 3)}

    curves, x, senders = study(algorithm=lazy).curves, np.zeros((N, P)), []
    for round in range(ROUNDS):
        losses, present = np.array([*map(value, range(N), x, strict=True)]), np.arange(N) != round % N
        matrix = W * np.outer(present, present)
        x = (matrix + np.diag(1 - matrix.sum(1))) @ (x - ETA * gradients(x))
        x = x + 0.1 * W @ (x * (losses > 0.4)[:, None])
        senders.append((losses > 0.4).sum())
        x[: round % 3] = x[: round % 3].sum(0) / max(round % 3, 1)
    assert 0 < max(senders) < N
    # Three devices of the ring have four directed links, and a sender has two. On average, one device uploads.
    messages = ROUNDS * (4 + 1) + 2 * sum(senders)
    communications = ROUNDS * 5 // 3 + np.count_nonzero(senders)
    check(curves, x, bits_up=messages * DENSE, bits_down=ROUNDS * DENSE, communications=communications)


@pytest.mark.second_tier("extensions")
def test_messages_count_by_their_dtypes_and_compressors_and_integers_stay_integers():
    seen, record = make_recorder()

    @ddjax.method(state=lambda x, net: {"count": jnp.int8(0), "t": 1, "key": net.key()})
    def votes(s, net, step_size, downlink="top_k:3"):
        record(s.round, s.count)
        g, t = net.grad(s.x), net.cond(s.round > 0, lambda: s.t + 0.5, lambda: 1)
        positive, sign, sparse = net.upload(g > 0, jnp.sign(g).astype(jnp.int8), net.compress(g))
        step = net.broadcast(net.compress(0.1 * positive + 0.2 * sign + sparse, downlink))
        return {"x": s.x - step_size / t * step, "count": s.count + 1, "t": t, "key": jax.random.split(s.key)[0]}

    curves, x = study(algorithm=votes, compressor="top_k:2", downlink="top_k:1").curves, np.zeros(P)
    for round in range(ROUNDS):
        step = (0.1 * ((g := gradients(x)) > 0) + 0.2 * np.sign(g) + top(g)).mean(0)
        x = x - ETA / (1 + round / 2) * step * (abs(step) == abs(step).max())
    check(curves, x, bits_up=ROUNDS * N * (8 + 8 * P + TOP_2), bits_down=ROUNDS * N * TOP_2 // 2)
    assert [(seen[t][0], seen[t][0].dtype) for t in range(ROUNDS)] == [(t, np.int8) for t in range(ROUNDS)]


@pytest.mark.second_tier("extensions")
def test_a_forgotten_broadcast_counts_in_the_rounds_that_need_it():
    @ddjax.method(state=lambda x, net: {"scale": net.upload(1 + 0 * x[:, 0]), "mean": 0 * x[0]})
    def stale(s, net, step_size):
        net.loss(s.x)  # for which all devices need their models in every round
        mean = net.cond(s.round % 4 == 0, lambda: net.upload(net.grad(s.x)), lambda: s.mean)
        return {"x": s.x - step_size * s.scale * mean, "mean": mean}

    curves, x = study(algorithm=stale).curves, np.zeros(P)
    for _ in range(ROUNDS // 4):
        x = x - 4 * ETA * gradients(x).mean(0)
    check(curves, x, bits_down=N * (64 + ROUNDS // 4 * DENSE), gradient_evaluations=N * ROUNDS // 4)


def upload(s, net):
    return net.upload(net.grad(s.x))


@pytest.mark.parametrize("devices", [N, P])  # with `P` devices, shapes do not tell who has an array
@pytest.mark.parametrize(
    ("function", "numbers"),
    [
        (lambda s, net: {"x": s.x - upload(s, net)}, [P]),
        (lambda s, net: {"x": s.x - (g := upload(s, net)), "h": s.h + 2 * g}, [P]),
        (lambda s, net: {"x": s.x - (upload(s, net) + net.upload(s.h))}, [P]),
        (lambda s, net: {"x": s.x - jnp.linalg.norm(upload(s, net)) * s.h}, [1]),
        (lambda s, net: {"x": s.x[0] - upload(s, net)}, [P]),
        (lambda s, net: {"x": net.repeat(3, lambda x: x - g, s.x) if (g := upload(s, net)).ndim else 0}, [P]),
        (lambda s, net: {"x": net.broadcast(s.x[0] - upload(s, net))}, []),
        (lambda s, net: {"x": s.x - net.broadcast(g := upload(s, net)) - g}, []),
        (lambda s, net: {"h": (h := s.h + upload(s, net)), "x": s.x - net.broadcast(h[0])}, []),
        (lambda s, net: {"x": s.x[0] + net.upload(net.grad(net.broadcast(s.x[0])) - s.x)}, []),
    ],
)
def test_only_what_the_devices_need_counts_as_a_broadcast(function, numbers, devices):
    outline = run_dry(Method(function, "h", False, "doubly", ""), (devices, P), Sampling(1, 0, True), None, {})
    assert [outline.messages[kind].size / 4 for kinds in outline.plan.implicit.values() for kind in kinds] == numbers


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "settings",
    [
        {"algorithm": "marina", "compressor": "unbiased_random_k:2"},
        pytest.param({"algorithm": "dsgd", "topology": "erdos_renyi:0.7"}, marks=pytest.mark.slow),
    ],
)
def test_seeds_that_share_a_batch_equal_single_runs(settings):
    together, alone = (study(**settings, batch_size=2, seed=[0, 1, 3], runs_at_once=width).curves for width in (3, 1))
    assert together.query("round == @ROUNDS").objective.nunique() == 3
    for name in "objective", "examples", "bits_up":
        np.testing.assert_allclose(together[name], alone[name], rtol=1e-12)


@pytest.mark.second_tier("extensions")
def test_a_seed_without_a_connected_graph_leaves_the_others_of_its_batch(tmp_path):
    with pytest.raises(ddjax.InputError, match="not connected"):
        study(algorithm="dsgd", topology="erdos_renyi:0.1", seeds=3, output_dir=tmp_path)
    assert [len([*tmp_path.glob(pattern)]) for pattern in ("cells/*/summary.json", "failed/*.json")] == [2, 1]


@pytest.mark.second_tier("extensions")
def test_float64_data_cause_no_warning_in_float32():
    centers = RNG.normal(size=(N, P))
    loss = ddjax.DeviceLoss(lambda x, c: ((x - c - jnp.asarray(centers)[0]) ** 2).sum(), list(centers), np.zeros(P))
    with warnings.catch_warnings():
        warnings.simplefilter("error", UserWarning)
        last = study(loss=loss, algorithm="fedavg", precision="float32", weight_decay=0).curves.iloc[-1]
    first = 4 * np.square(centers.mean(0) + centers[0]).sum()
    assert last.gradient_norm_sq == pytest.approx(first * (1 - 2 * ETA) ** (2 * ROUNDS), rel=1e-4)


@pytest.mark.parametrize(
    ("changes", "settings", "message"),
    [
        ({"function": lambda x, d: ((d[0] @ x - d[1]) ** 2).sum()}, {}, "must be a mean"),
        ({"data": [(a, b[:2]) for a, b in DATA]}, {}, "same examples"),
        ({"finite_sum": False}, {}, "set finite_sum"),
        ({"finite_sum": False, "data": DATA[:1] * N}, {"batch_size": 2}, "finite_sum=True"),
    ],
)
def test_a_loss_that_is_no_finite_sum_is_refused(changes, settings, message):
    with pytest.raises(ddjax.InputError, match=message):
        study(loss=LOSS._replace(**changes), algorithm="dsgd", **settings)


def step_from_broadcast(s, net):
    active = net.participants
    return {"x": s.x - net.upload(net.grad(net.broadcast(s.x[0], mask=active), mask=active), mask=active)}


def step_from_copies(s, net):
    x = net.broadcast(s.x[0])
    return {"x": x - net.upload(net.grad(x))}


def step_from_compressed_model(s, net):
    return {"x": s.x - net.upload(net.grad(net.broadcast(net.compress(s.x[0], "float16"))))}


def subtract_known_model(s, net):
    active = net.participants
    x = net.broadcast(s.x[0], mask=active)
    return {"x": s.x[0] + net.upload(x - net.grad(x, mask=active) - s.x, mask=active)}


def read_model_in_its_branch(s, net):
    def synchronize():
        net.broadcast(s.x[0])
        return s.x[0] - upload(s, net)

    return {"x": net.cond(net.coin(0.1), synchronize, lambda: s.x[0])}


def personalize(s, net):
    h = s.h - net.grad(s.h)
    return {"x": h + net.upload(h), "h": h}


def broadcast_rarely(s, net):
    h = net.cond(net.coin(0.1), lambda: net.broadcast(s.x[0]), lambda: s.h)
    return {"x": s.x[0] - upload(s, net), "h": h}


def broadcast_to_participants(s, net):
    return {"x": s.x[0] - upload(s, net), "h": net.broadcast(s.x[0], mask=net.participants)}


def read_model_under_another_mask(s, net):
    active = net.participants
    gradients = net.grad(net.broadcast(s.x[0], mask=active), mask=active)
    return {"x": s.x[0] + net.upload(gradients - s.x, mask=active & (gradients[:, 0] > 0))}


def forget_the_participants(s, net):
    return {"x": s.x[0] - net.upload(net.grad(s.x, mask=net.participants), mask=net.participants)}


@pytest.mark.parametrize(
    ("function", "participants", "vectors"),
    [
        (step_from_broadcast, N, 0),
        (step_from_broadcast, 2, 0),
        (step_from_copies, N, 0),
        (step_from_compressed_model, N, 0),
        (subtract_known_model, 2, 0),
        (read_model_in_its_branch, N, 0),
        (personalize, N, 1),
        (broadcast_rarely, N, None),
        (broadcast_to_participants, N, 0),
        (broadcast_to_participants, 2, None),
        (read_model_under_another_mask, 2, None),
        (forget_the_participants, N, 1),
        (forget_the_participants, 2, None),
    ],
)
def test_a_broadcast_serves_only_its_own_devices_and_rounds(function, participants, vectors):
    method = Method(function, "h", False, "doubly", "")
    trace = partial(run_dry, method, (N, P), Sampling(1, 0, True), None, {}, participants)
    if vectors is None:
        with pytest.raises(ddjax.InputError, match=r"masks or branches.*net\.broadcast"):
            trace()
    else:
        assert [broadcast.describe() for broadcast in trace().inferred] == ["vector in every round"] * vectors


@pytest.mark.parametrize("name", [name for name, entry in ALGORITHMS.own.items() if "method" in entry.traits])
def test_the_baselines_call_all_their_broadcasts(name):
    entry = ALGORITHMS[name]
    (method,) = entry.build.args
    parameters = {argument: 0.5 for argument in entry.settings if not argument.startswith("_")}
    parameters |= {argument: parameter.default for argument, parameter in entry.declared.items()}
    outline = run_dry(method, (N, P), Sampling(1, 0, True), None, parameters, 2)
    assert outline.inferred == []


@pytest.mark.second_tier("extensions")
def test_a_study_counts_and_names_a_model_that_is_not_broadcast():
    @ddjax.method
    def forgetful(s, net, step_size):
        return {"x": s.x[0] - step_size * upload(s, net)}

    result = study(algorithm=forgetful)
    assert result.curves.bits_down.iloc[-1] == N * ROUNDS * DENSE
    assert "inferred broadcast to all devices: vector in every round" in repr(result)


@pytest.mark.parametrize(("names", "omega"), [(["unbiased_random_k:1"], P - 1), (["identity", ""], 0)])
def test_omega_belongs_to_the_compressor_that_a_method_names(names, omega):
    seen = []

    def function(s, net):
        seen.append(net.omega)
        return {"x": sum(net.mix(net.compress(s.x, name)) for name in names)}

    run_dry(Method(function, "", False, "doubly", ""), (N, P), Sampling(1, 0, True), None, {})
    assert seen[-1] == omega


def test_omega_is_refused_for_two_named_compressors():
    def function(s, net):
        return {"x": net.omega * net.mix(net.compress(net.mix(net.compress(s.x, "sign")), "unbiased_random_k:1"))}

    with pytest.raises(ddjax.InputError, match="single compressor, but this method uses sign and unbiased"):
        run_dry(Method(function, "", False, "doubly", ""), (N, P), Sampling(1, 0, True), None, {})


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("devices", [4, 64])  # the layer has 64 rows
def test_a_layer_of_the_server_is_compressed_as_one_message(devices):
    def answered(s, net, step_size):
        layers = net.compress(net.to_layers(net.upload(net.grad(s.x))), "top_k:5")
        return {"x": s.x - step_size * net.from_layers(net.broadcast(layers))}

    model = linen.Dense(10, use_bias=False, kernel_init=linen.initializers.zeros)
    x = np.random.default_rng(0).normal(size=(400, 64)).astype(np.float32)
    settings = {"dataset": (x, np.arange(400) % 10), "partition": "iid", "host_devices": 1, "verbose": False}
    run = ddjax.train(**settings, algorithm=make_method_entry(answered), models=model, devices=devices, rounds=1)
    assert np.count_nonzero(run.variables(0)["params"]["kernel"]) == 5
    assert run.summary["bytes_sent_server"] == devices * 5 * (4 + 2)
