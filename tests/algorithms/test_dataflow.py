"""Nothing travels without a message, no honest code is refused, and a message has one price."""

import contextlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddjax
from ddjax.experiments import build
from ddjax.extensions.methods.algorithm import Method, run_dry
from ddjax.extensions.methods.oracle import Sampling
from ddjax.learning import LossTerm
from ddjax.stacked import replicate_tree

N, P = 4, 6
SMALL = {"models": "linear", "devices": N, "rounds": 2, "host_devices": 1}
SMALL |= {"examples_per_device": 20, "reference_size": 32}
W = np.full((N, N), 1 / N)


def depends_on_others(function):
    """Change the last row of an argument, and compare the other rows of the result."""
    x = np.random.default_rng(0).normal(size=(N, P)).astype(np.float32)
    results = [
        np.broadcast_to(function(x.at[-1].add(change)), x.shape) for x in [jnp.array(x)] for change in (0, 9, -9)
    ]
    return not np.allclose(results[0][:-1], np.array(results)[1:, :-1])


FUNCTIONS = [
    lambda g: g.mean(0),
    lambda g: g / jnp.linalg.norm(g),
    lambda g: g - g[-1],
    lambda g: jnp.roll(g, 1, 0),
    lambda g: g[::-1],
    lambda g: W @ g,
    lambda g: jnp.median(g, 0),
    lambda g: g[jax.random.permutation(jax.random.key(1), N)],
    lambda g: (g[:, None] - g[None]).sum(1),
    lambda g: jnp.cumsum(g[::-1], 0)[::-1],
    lambda g: jnp.concatenate([g[:2].mean(0, keepdims=True).repeat(2, 0), g[2:]]) + g[3],
    lambda g: g.T.sum(1),
    lambda g: jax.lax.fori_loop(0, 3, lambda _, x: x + jnp.roll(x, 1, 0), g),
    lambda g: jax.lax.cond(g[-1, 0] > 3, lambda: g, lambda: -g),
    lambda g: jax.vmap(lambda row: row - g.max(0))(g),
    lambda g: g / jnp.linalg.norm(g, axis=1, keepdims=True),
    lambda g: jnp.stack([2 * g[n] for n in range(N)]),
    lambda g: jnp.concatenate([g[:1], -g[1:]]),
    lambda g: jnp.sort(g, 1),
    lambda g: g.T.T.ravel().reshape(N, 2, 3).sum(1).repeat(2, 1),
    lambda g: g * g[jnp.arange(N), g.argmax(1)][:, None],
    lambda g: jax.vmap(lambda n: g[n])(jnp.arange(N)),
    lambda g: jnp.take_along_axis(g, g.argsort(1), 1),
    lambda g: jnp.einsum("np,nq,nq->np", g, g, g),
    lambda g: jax.grad(lambda x: jnp.sin(x).sum())(g),
    lambda g: jax.lax.map(jnp.cumsum, g),
    lambda g: g.at[:, 0].set(g[:, 1]),
    lambda g: g + 0 * g[0],
    lambda g: jax.vmap(lambda row: jnp.linalg.qr(row.reshape(3, 2)).Q.ravel())(g),
]


@pytest.mark.parametrize("function", FUNCTIONS)
def test_a_method_is_refused_exactly_if_a_row_depends_on_another(function):
    method = Method(lambda s, net: {"x": s.x - function(net.grad(s.x))}, "", False, "doubly", "")
    arguments = method, (N, P), Sampling(1, 0, True), None, {}
    if depends_on_others(function):
        with pytest.raises(ddjax.InputError, match=r"test_dataflow.py, line \d+.*without a message; use net.average"):
            run_dry(*arguments)
    else:
        assert not run_dry(*arguments).messages


def test_the_server_of_a_method_computes_on_what_it_has_received_and_sends_the_result():
    def spread(s, net):
        g = net.grad(s.x)
        return {"x": s.x - net.average(g) / g.std(0)}

    outline = run_dry(Method(spread, "", False, "doubly", ""), (N, P), Sampling(1, 0, True), None, {})
    assert [broadcast.describe() for broadcast in outline.inferred] == ["vector in every round"]


def build_protocol(step, settings=(), **options):
    def mine(state, net):
        net.train()
        return step(state, net)

    return build(**SMALL | dict(settings), algorithm=ddjax.protocol(mine, **options))


def adopt_upload(state, net):
    net.devices = [group._replace(params=replicate_tree(net.upload(group.params), N)) for group in net.devices]


def use_last_mean(state, net):
    net.distill(jnp.broadcast_to(state.mean, (N, 32, 10)))
    return {"mean": net.upload(net.predict())}


def close_over_mean(state, net):
    mean = net.upload(net.predict()).mean(0)
    net.train(term=LossTerm(lambda batch, arrays: jnp.square(batch.outputs - mean).sum(1)))


SERVER = {"server_model": "mlp_8"}


@pytest.mark.parametrize(
    ("step", "options", "message"),
    [
        (lambda s, net: net.distill(0.5 * (p := net.predict()) + 0.5 * net.upload(p)), {}, "only the server knows"),
        (adopt_upload, {}, "only the server knows"),
        (use_last_mean, {"state": lambda net: {"mean": jnp.zeros((32, 10))}}, "only the server knows"),
        (close_over_mean, {}, "only the server knows"),
        (
            lambda s, net: net.distill(net.average(p := net.predict()) / 2 + p.mean(0) / 2),
            {"settings": {"compressor": "uint8"}},
            "values of others",
        ),
        (lambda s, net: net.distill(net.broadcast(net.predict().mean(0))), {}, "have not sent"),
        (lambda s, net: net.distill(net.predict()[0], server=True), SERVER, "have not sent"),
        (lambda s, net: net.distill(net.predict(x=net.problem.x[:32]), x=net.problem.x[:32]), {}, "values of others"),
        (
            lambda s, net: net.distill(net.predict(x=net.reference), x=net.reference),
            {"reference": "server"},
            "has the reference",
        ),
        (
            lambda s, net: net.distill(net.mix(net.predict()).mean(0, keepdims=True).repeat(N, 0)),
            {"graph": True},
            "net.mix",
        ),
        (
            lambda s, net: net.distill(net.average(net.predict(), mask=net.participants & (s.round > 0))),
            {"settings": {"message_loss": 0.1}},
            "in advance",
        ),
    ],
)
def test_a_protocol_that_bypasses_its_messages_is_refused(step, options, message):
    with pytest.raises(ddjax.InputError, match=rf"test_dataflow.py, line \d+.*{message}"):
        build_protocol(step, **options)


@pytest.mark.second_tier("extensions")
def test_devices_may_be_evaluated_with_the_newest_model_of_the_server():
    @ddjax.protocol(reference="none", server_model="linear")
    def evaluated(state, net):
        net.devices = [group._replace(params=net.broadcast(net.server_params)) for group in net.devices]
        net.train()
        net.server_params = net.upload(net.devices[0].params)
        net.devices = [group._replace(params=replicate_tree(net.server_params, N)) for group in net.devices]

    ours, builtin = (build(**SMALL, algorithm=name, partition="iid").run()[-1] for name in (evaluated, "fedavg"))
    assert ours.bytes == builtin.bytes
    np.testing.assert_allclose(ours.score, builtin.score)


@pytest.mark.parametrize(
    ("make_targets", "mixing", "message"),
    [
        (lambda net, p: p.mean(0), "average", "values of others"),
        (lambda net, p: net.mix(p)[:1], "average", "values of others"),
        (lambda net, p: net.answer(p.mean(0, keepdims=True)), "server", "have not sent"),
        (lambda net, p: net.answer((theirs := net.gather(p)[0])[:, 0]) + theirs[:, 1], "server", "only the server"),
    ],
)
def test_a_rule_that_bypasses_its_messages_is_refused(make_targets, mixing, message):
    @ddjax.consensus_rule
    def rule(s, net):
        net.train(make_targets(net, net.predict()))

    with pytest.raises(ddjax.InputError, match=message):
        build(**SMALL, consensus=rule, mixing=mixing)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("convert", "has_rows", "compressor", "size"),
    [
        (lambda p: p > 0.1, False, "", 32 * 10 // 8),
        (lambda p: p.astype(jnp.float16), False, "", 32 * 10 * 2),
        (lambda p: p, True, "", 16 * 10 * 4 + 4),
        (lambda p: p, True, "bits:2", 16 * 10 // 4 + 8 + 4),
        (lambda p: p, True, "sign", 16 * (2 + 4) + 4),
        (lambda p: p[..., :3] > 0.1, True, "bits:2", 16 * 3 // 8 + 4),
    ],
)
def test_a_message_costs_the_same_in_a_rule_and_in_a_protocol(convert, has_rows, compressor, size):
    rows = np.tile(np.arange(32) % 2 == 0, (N, 1)) if has_rows else None

    @ddjax.consensus_rule
    def as_rule(s, net):
        net.gather(convert(net.train(net.predict())), mask=rows[..., None] if has_rows else None)

    @ddjax.protocol(graph=True)
    def as_protocol(state, net):
        net.train()
        net.gather(convert(net.predict()), mask=rows)
        net.mix(net.predict(), mask=False)

    for choice in {"consensus": as_rule}, {"algorithm": as_protocol}:
        assert build(**SMALL, **choice, compressor=compressor).run()[-1].bytes.total == 2 * 2 * N * size


@pytest.mark.second_tier("extensions")
def test_the_reference_set_takes_time_and_energy_unless_it_is_not_read(tmp_path):
    profile = tmp_path / "slow.csv"
    profile.write_text("gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts\n1,1,2,40,1,3\n", "utf-8")
    distilled, averaged = (
        build(**SMALL, algorithm=name, clock=str(profile)).run()[0] for name in ("distillation", "dsgd")
    )
    seconds = 32 * 64 * 8 / 2e6  # a pixel of digits takes a byte
    assert [*distilled.seconds.values(), *distilled.joules.values()] == pytest.approx([seconds + 0.02, 3 * seconds])
    assert [*averaged.seconds.values(), *averaged.joules.values()] == [0, 0]
    assert build_protocol(lambda state, net: None).simulation.reference_bytes == 0


def draw_operation(rng):
    """Return a random function `[N, P] → [N, P]`, which works along the devices, the coordinates, or both."""
    axis = int(rng.integers(2))
    length = (N, P)[axis]
    order = rng.permutation(length) if rng.random() < 0.7 else rng.integers(0, length, length)
    matrix = np.diag(1.0 + order) + (rng.random((length, length)) < 0.08)
    mask = rng.random((N, 1)) < 0.5
    row, shift = rng.integers(length, size=2).tolist()
    shape = [(2, 2, P), (N * P,), (N, 2, 3), (2, 12), (8, 3)][rng.integers(5)]

    def along(function):
        return lambda x: jnp.moveaxis(function(jnp.moveaxis(x, axis, 0)), 0, axis)

    operations = [
        along(lambda x: x[order]),
        along(lambda x: x.at[order].add(x)),
        along(lambda x: x.at[row].add(x[shift])),
        along(lambda x: matrix @ x),
        along(lambda x: jnp.roll(x, shift, 0)),
        along(lambda x: jnp.roll(jnp.sin(jnp.roll(x, shift, 0)), -shift, 0)),
        along(lambda x: jnp.pad(x, ((shift, 0), (0, 0)))[row % (shift + 1) :][:length]),
        along(lambda x: jnp.tile(x, (2, 1))[shift : shift + length]),
        along(lambda x: jnp.stack([*jnp.unstack(x)][:: -1 if shift % 2 else 1])),
        along(lambda x: jax.lax.dynamic_update_slice(x, x[:2], (shift, 0))),
        along(lambda x: jax.lax.map(jnp.cumsum, x, batch_size=1 + shift)),
        along(lambda x: jax.lax.scan(lambda c, y: (y, y + shift % 2 * c), 0 * x[0], x, reverse=bool(row % 2))[1]),
        along(lambda x: jax.lax.reduce_window(x, 0.0, jax.lax.add, (2, 1), (1, 1), "SAME")),
        along(lambda x: jax.grad(lambda y: (y[order] * x).sum())(x)),
        lambda x: jnp.cumsum(x.reshape(shape), row % len(shape)).reshape(N, P),
        lambda x: jnp.where(mask, x, x[::-1] if shift == 0 else 1.0),
        lambda x: jnp.einsum("np,mp,nm->np", x, x, np.eye(N, k=-int(shift == 0))),
    ]
    return operations[rng.integers(len(operations))]


@pytest.mark.parametrize("seed", range(40))
def test_a_random_program_is_refused_if_its_jacobian_links_two_devices(seed):
    rng = np.random.default_rng(seed)
    first, second = draw_operation(rng), draw_operation(rng)
    jacobian = jax.jit(jax.jacobian(lambda g: second(first(g))))(rng.normal(size=(N, P)).astype(np.float32))
    links = np.asarray(jacobian).any((1, 3)) & ~np.eye(N, dtype=bool)
    method = Method(lambda s, net: {"x": second(first(net.grad(s.x)))}, "", False, "doubly", "")
    with pytest.raises(ddjax.InputError, match="without a message") if links.any() else contextlib.nullcontext():
        assert not run_dry(method, (N, P), Sampling(1, 0, True), None, {}).messages
