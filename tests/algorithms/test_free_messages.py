"""Programs as users write them: each mistaken one is refused with its line, and each honest one is accepted."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ddjax
from ddjax.experiments import build
from ddjax.extensions.methods.algorithm import Method, run_dry
from ddjax.extensions.methods.oracle import Sampling
from ddjax.learning import LossTerm
from ddjax.stacked import add, norms, subtract

N, P = 6, 8
SMALL = {"models": "linear", "devices": N, "rounds": 2, "host_devices": 1}
SMALL |= {"examples_per_device": 20, "reference_size": 32}
ROWS = np.arange(N)
REFUSAL = r"test_free_messages.py, line \d+.*(without a message|have not sent|only the server)"


def keep_top(g):
    place = jnp.arange(len(g))[:, None], jax.lax.top_k(jnp.abs(g), 3)[1]
    return jnp.zeros_like(g).at[place].set(g[place])


def shrink_until_small(g):
    return jax.lax.while_loop(lambda x: jnp.abs(x).max() > 1, lambda x: x / 2, g)


def shuffle_and_restore(s, net, g):
    order = jax.random.permutation(net.key(), N)
    return jnp.tanh(g[order])[order.argsort()]


def upload_some(net, g, combine):
    mask = jax.random.bernoulli(net.key(), 0.5, (N,))
    net.upload(g, mask=mask)
    return net.broadcast(combine(mask[:, None]))


def pick_at_server(s, net, g):
    net.upload(g)
    return net.broadcast(g[jnp.linalg.norm(g, axis=1).argmin()])


# (s, net, gradients) → the direction of a step
MISTAKEN_STEPS = {
    "rotating leader": lambda s, net, g: (g + g[s.round % N]) / 2,
    "sampled device": lambda s, net, g: g + g[jax.random.randint(net.key(), (), 0, N)],
    "device with the least loss": lambda s, net, g: g + g[net.loss(s.x).argmin()],
    "copy of a random peer": lambda s, net, g: g[jax.random.permutation(net.key(), N)],
    "exponential graph": lambda s, net, g: (g + jnp.roll(g, 2 ** (s.round % 2), 0)) / 2,
    "shift that is 0 at first": lambda s, net, g: jnp.roll(g, s.round // 10, 0),
    "leader in every 50th round": lambda s, net, g: jnp.where(s.round % 50 == 49, g[s.round % N], g),
    "leader's sign": lambda s, net, g: jnp.sign(g)[s.round % N] * jnp.abs(g),
    "threshold on a leader": lambda s, net, g: jnp.where(jnp.abs(g[s.round % N]).max() > 100, 0, g),
    "mean after top-k": lambda s, net, g: keep_top(g).mean(0) + g,
    "addition to a neighbour": lambda s, net, g: g.at[(ROWS + 1) % N].add(g),
    "one row copied": lambda s, net, g: g.at[0].set(g[5]),
    "means of segments": lambda s, net, g: jax.ops.segment_sum(g, ROWS // 2, 3)[ROWS // 2],
    "means of clusters": lambda s, net, g: g.reshape(2, 3, P).mean(1).repeat(3, 0),
    "pairs swapped": lambda s, net, g: g.reshape(3, 2, P)[:, ::-1].reshape(N, P),
    "map over devices": lambda s, net, g: jax.lax.map(lambda n: g[n] + g[n - 1], jnp.arange(N)),
    "token passed along": lambda s, net, g: jax.lax.scan(lambda c, row: (c + row, c + row), jnp.zeros(P), g)[1],
    "own mixing matrix": lambda s, net, g: (np.eye(N) + np.roll(np.eye(N), 1, 0)) / 2 @ g,
    "attention": lambda s, net, g: jax.nn.softmax(g @ g.T) @ g,
    "shift by padding": lambda s, net, g: jnp.pad(g, ((1, 0), (0, 0)))[:-1],
    "smoothing over devices": lambda s, net, g: jax.vmap(lambda c: jnp.convolve(c, jnp.ones(3), "same"), 1, 1)(g),
    "Fourier transform over devices": lambda s, net, g: jnp.fft.fft(g, axis=0).real,
    "joint orthogonalization": lambda s, net, g: jnp.linalg.qr(g.T).Q.T,
    "loop until all are small": lambda s, net, g: shrink_until_small(g),
    "leak from the last round": lambda s, net, g: g + jnp.roll(s.h, s.round, 0),
    "leak in a loop": lambda s, net, g: net.repeat(2, lambda x: x + x[s.round % N], g),
    "variance as a condition": lambda s, net, g: net.cond(g.var(0).sum() > 9, lambda: net.average(g), lambda: g),
    "sent only in a branch": lambda s, net, g: net.cond(net.coin(0.1), lambda: net.average(g), lambda: g) / g.std(0),
    "mean of unsent rows": lambda s, net, g: upload_some(net, g, lambda mask: g.mean(0)),
    "masked in the wrong way": lambda s, net, g: upload_some(net, g, lambda mask: jnp.where(mask, 0, g).sum(0)),
    "clusters from unsent rows": lambda s, net, g: (
        net.average(g, mask=(side := g[:, 0] > g[:, 0].mean())) + net.average(g, mask=~side)
    ),
    "unsent weights": lambda s, net, g: net.average(g, weights=net.loss(s.x)),
}
HONEST_STEPS = {
    "top-k by hand": lambda s, net, g: net.average(keep_top(g)),
    "coordinate of the round": lambda s, net, g: jnp.zeros_like(g).at[:, s.round % P].set(g[:, s.round % P]),
    "rotation of coordinates": lambda s, net, g: jnp.roll(g, s.round, 1),
    "own rows by NumPy's range": lambda s, net, g: g[ROWS],
    "own step sizes as a matrix": lambda s, net, g: jnp.diag(1.0 + ROWS) @ g,
    "norms from the Gram matrix": lambda s, net, g: g / jnp.diag(g @ g.T)[:, None],
    "agreement with the mixed value": lambda s, net, g: g * jnp.diag(g @ net.mix(g).T)[:, None],
    "masked diagonal": lambda s, net, g: g * jnp.where(np.eye(N, dtype=bool), g @ g.T, 0).sum(1, keepdims=True),
    "order restored": shuffle_and_restore,
    "reversed twice": lambda s, net, g: jnp.tanh(g[::-1])[::-1],
    "one device skips": lambda s, net, g: g.at[s.round % N].set(0),
    "one device doubles": lambda s, net, g: g.at[s.round % N].add(g[s.round % N]),
    "clusters without means": lambda s, net, g: (g.reshape(2, 3, P) * jnp.array([1, 2])[:, None, None]).reshape(N, P),
    "map over own rows": lambda s, net, g: jax.lax.map(lambda row: row / jnp.linalg.norm(row), g),
    "loop over own rows": lambda s, net, g: jax.lax.fori_loop(0, N, lambda n, x: x.at[n].set(jnp.sort(x[n])), g),
    "own loop until small": lambda s, net, g: jax.vmap(shrink_until_small)(g),
    "own Fourier transform": lambda s, net, g: net.mix(jnp.fft.fft(g).real),
    "own smoothing": lambda s, net, g: jax.vmap(lambda row: jnp.convolve(row, jnp.ones(3), "same"))(g),
    "own orthogonalization": lambda s, net, g: jnp.linalg.svd(g.reshape(N, 4, 2), False).U.reshape(N, P),
    "own padding": lambda s, net, g: jnp.pad(g, ((0, 0), (1, 0)))[:, :-1] + keep_top(s.h),
    "count sketch": lambda s, net, g: net.average(jnp.zeros((N, 4)).at[:, np.arange(P) % 4].add(g)).repeat(2, 1),
    "server picks a message": pick_at_server,
    "mean of sent rows": lambda s, net, g: upload_some(net, g, lambda mask: (g * mask).sum(0)),
    "sent condition": lambda s, net, g: net.cond(net.upload(g[:, 0]) > 9, lambda: net.average(g), lambda: g),
    "public weights": lambda s, net, g: net.average(g, weights=net.num_examples),
}


def check_method(direction, devices=N):
    def step(s, net):
        g = net.grad(s.x)
        return {"x": s.x - direction(s, net, g), "h": g}

    return run_dry(Method(step, "h", False, "doubly", ""), (devices, P), Sampling(1, 0, True), None, {})


@pytest.mark.parametrize("name", MISTAKEN_STEPS)
def test_a_mistaken_method_is_refused(name):
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        check_method(MISTAKEN_STEPS[name])


@pytest.mark.parametrize("name", HONEST_STEPS)
def test_an_honest_method_is_accepted(name):
    assert check_method(HONEST_STEPS[name]).variables["h"].shape == (N, P)


def test_the_check_separates_any_two_of_many_devices_and_names_the_line_that_combines_them():
    def direction(s, net, g):
        sparse = keep_top(g)
        return sparse.at[3].add(sparse[3 + 256])

    with pytest.raises(ddjax.InputError, match=r"`return sparse.at\[3\]"):
        check_method(direction, devices=300)


def pull_toward(net, center):
    net.train(correct=lambda key, g, params, _: add(g, subtract(params, center)), corrections=[net.devices[0].params])


def imitate(net, target):
    net.train(term=LossTerm(lambda batch, _: jnp.square(batch.outputs - target).mean(1)))


def imitate_own(net, targets):
    net.train(term=LossTerm(lambda batch, target: jnp.square(batch.outputs - target).mean(1)), arrays=targets)


def set_params(net, function):
    net.devices = [group._replace(params=jax.tree.map(function, group.params)) for group in net.devices]


def count_classes(net):
    labels = net.problem.y[net.problem.private_indices]
    return jax.vmap(lambda row: jnp.bincount(row, length=10))(labels)


def weigh_by_agreement(net):
    mine = net.predict()
    mean = net.average(mine)
    agreements = jnp.diag(jnp.einsum("nbk,mbk->nm", mine, mean))
    net.distill(mean, mask=jax.nn.sigmoid(agreements)[:, None, None])


def mix_with_closure(net):
    mine = net.predict()
    net.distill(net.mix(mine, rule=lambda values, weights: mine[0].ravel()))


def fill_gaps(net, mine, mask):
    (received,), _ = net.gather(mine, mask)
    net.distill(net.broadcast(jnp.where(mask[:, None, None], received, mine).mean(0)))


def read_sent(net, mine):
    is_sure = mine.max(2) > 0.5
    net.gather(mine, is_sure)
    net.distill(net.broadcast((mine * is_sure[..., None]).sum(0)))


def mean_of(params):
    return jax.tree.map(lambda leaf: leaf.mean(0), params)


MISTAKEN_PROTOCOLS = {
    "rotating leader": lambda s, net: set_params(net, lambda x: (x + x[s.round % N]) / 2),
    "most confident teacher": lambda s, net: net.distill((p := net.predict())[p.max(2).mean(1).argmax()] + 0 * p),
    "votes by an indexed update": lambda s, net: net.distill(
        jnp.zeros((32, 10)).at[np.arange(32), net.predict().argmax(2)].add(1 / N)[None].repeat(N, 0)
    ),
    "correction closes over the mean": lambda s, net: pull_toward(net, mean_of(net.devices[0].params)),
    "term closes over the mean": lambda s, net: imitate(net, net.predict(logits=True).mean((0, 1))),
    "term closes over one device": lambda s, net: imitate(net, net.predict(logits=True)[0, 0]),
    "loss closes over the mean": lambda s, net: net.distill(
        p := net.predict(), lambda f, z: optax.softmax_cross_entropy(f, z * p.mean((0, 1)))
    ),
    "unsent rows fill the gaps": lambda s, net: fill_gaps(net, net.predict(), ROWS == 0),
    "global class counts": lambda s, net: imitate_own(net, count_classes(net) / count_classes(net).sum(0)),
    "examples by a private position": lambda s, net: imitate_own(net, net.problem.y[net.predict()[:, 0].argmax(1)]),
    "second model of the leader": lambda s, net: net.distill(jnp.roll(net.predict(second=True), s.round, 0)),
    "second models averaged": lambda s, net: (
        net.train(second=True),
        setattr(net, "second_params", jax.tree.map(lambda x: x - x.mean(0), net.second_params)),
    ),
}
HONEST_PROTOCOLS = {
    "diagonal of agreements": lambda s, net: weigh_by_agreement(net),
    "weights from received norms": lambda s, net: net.average(p := net.devices[0].params, weights=norms(p)),
    "server reads the sent rows": lambda s, net: read_sent(net, net.predict()),
    "own class counts": lambda s, net: imitate_own(net, count_classes(net)),
    "hard labels by an indexed update": lambda s, net: net.distill(
        net.average(jnp.zeros((N, 32, 10)).at[ROWS[:, None], np.arange(32), net.predict().argmax(2)].set(1))
    ),
    "term closes over a broadcast": lambda s, net: imitate(net, net.average(net.predict(logits=True))[0, 0]),
    "correction closes over a broadcast": lambda s, net: pull_toward(net, mean_of(net.average(net.devices[0].params))),
    "own pruning": lambda s, net: set_params(net, lambda x: keep_top(x.reshape(N, -1)).reshape(x.shape)),
    "server picks a teacher": lambda s, net: net.distill(net.broadcast(net.gather(net.predict())[0][0, s.round % N])),
}


def check_protocol(step, settings=(), **options):
    def mine(state, net):
        net.train()
        net.train(second=True)
        step(state, net)

    return build(**SMALL | dict(settings), algorithm=ddjax.protocol(mine, second_model="linear", **options))


@pytest.mark.parametrize("name", MISTAKEN_PROTOCOLS)
def test_a_mistaken_protocol_is_refused(name):
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        check_protocol(MISTAKEN_PROTOCOLS[name])


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("name", HONEST_PROTOCOLS)
def test_an_honest_protocol_is_accepted(name):
    assert check_protocol(HONEST_PROTOCOLS[name]).population.size == N


def test_a_forgotten_broadcast_is_blamed_on_the_line_that_keeps_the_mean():
    def step(state, net):
        mean = net.upload(net.devices[0].params)
        copies = ddjax.stacked.replicate_tree(mean, N)
        net.devices = [net.devices[0]._replace(params=copies)]

    with pytest.raises(ddjax.InputError, match=r"`copies = .*only the server knows"):
        check_protocol(step)


def test_an_aggregation_rule_may_not_close_over_private_values():
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        check_protocol(lambda s, net: mix_with_closure(net), graph=True)


@pytest.mark.parametrize(
    ("make_targets", "is_honest"),
    [
        (lambda s, net, p: (p + jnp.roll(p, s.round, 0)) / 2, False),
        (lambda s, net, p: jnp.where(s.seen, p[s.round % N], p), False),
        (lambda s, net, p: jnp.take_along_axis(p, p.max(2, keepdims=True).argmax(0, keepdims=True), 0), False),
        (lambda s, net, p: net.mix(jax.nn.softmax(p.at[:, :, s.round % 10].add(p[..., 0]))), True),
        (lambda s, net, p: (v := net.gather(p)[0])[ROWS, v.max(3).mean(2).argmax(1)], True),
    ],
)
def test_rules_are_judged_in_the_same_way(make_targets, is_honest):
    @ddjax.consensus_rule
    def rule(s, net):
        net.train(make_targets(s, net, net.predict()))

    if is_honest:
        assert build(**SMALL, consensus=rule).population.size == N
    else:
        with pytest.raises(ddjax.InputError, match=REFUSAL):
            build(**SMALL, consensus=rule)


def keep_labels(net):
    return {"counts": count_classes(net)}


def report_loss(state, net):
    _, phase = net.population.train(net.key(), state.round, net.devices, net.problem)
    net.upload(phase.loss)


def train_on_centered_inputs(state, net):
    problem = net.problem._replace(x=net.problem.x - net.problem.x.mean(0))
    net.devices, _ = net.population.train(net.key(), state.round, net.devices, problem)


@pytest.mark.parametrize(
    ("step", "options"),
    [
        (lambda s, net: net.upload(count_classes(net)), {}),
        (lambda s, net: net.distill(net.average(net.predict() * count_classes(net)[:, None])), {}),
        (lambda s, net: net.average(net.predict(), mask=count_classes(net)[:, 0] > 0), {}),
        (lambda s, net: set_params(net, lambda x: (x.T * count_classes(net)[:, 0]).T), {}),
        (lambda s, net: net.train(correct=lambda key, g, p, c: g, corrections=[count_classes(net)]), {}),
        (lambda s, net: imitate(net, 0.0), {}),
        (lambda s, net: None, {"state": keep_labels}),
        (report_loss, {}),
        (train_on_centered_inputs, {}),
    ],
)
def test_private_examples_pass_only_through_the_noisy_steps(step, options):
    pytest.importorskip("dp_accounting")
    with pytest.raises(ddjax.InputError, match=r"test_free_messages.py, line \d+.*epsilon"):
        check_protocol(step, {"epsilon": 8}, **options)
