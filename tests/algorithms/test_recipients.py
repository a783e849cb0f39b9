"""A message reaches only its recipients, in every round, and the check of that stays small."""

import tracemalloc

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from hypothesis import given
from hypothesis import strategies as st

import ddjax
from ddjax.experiments import build
from ddjax.extensions.message_check import maps
from ddjax.stacked import expand_like, replicate_tree, scale, subtract

N = 6
ROWS = np.arange(N)
SMALL = {"models": "linear", "devices": N, "rounds": 2000, "host_devices": 1}
SMALL |= {"examples_per_device": 20, "reference_size": 32, "private_test": 0.25}
TWO_GROUPS = {"models": "linear:4+mlp_4:2"}
REFUSAL = r"test_recipients.py, line \d+.*(without a message|have not sent|only the server)"


def change_params(net, function, *trees):
    (group,) = net.devices
    net.devices = [group._replace(params=jax.tree.map(function, group.params, *trees))]


def send_mean(net, **options):
    return net.broadcast(net.upload(net.predict()), **options)


def pair_up(net):
    return jnp.roll(net.gather(net.predict())[0][0], 1, 0)


def use_all_answers(s, net):
    answers = pair_up(net)
    net.answer(answers)
    net.distill(replicate_tree(answers.mean(0), N))


def use_own_answer(s, net):
    answers = pair_up(net)
    net.answer(answers)
    net.distill(answers)


def choose_senders(s, net, counts_them):
    chosen = (sureness := net.gather(net.predict().max(2).mean(1))[0][0]) > sureness.mean()
    net.answer(chosen)
    targets = net.broadcast(net.upload(net.predict(), mask=chosen))
    net.distill(targets, mask=(1 / chosen.sum() if counts_them else 1.0 * chosen[:, None, None]))


def measure_test_losses(net, params):
    """Return the loss `[P]` of each local test example under the stacked `params` `[P, …]`."""
    x, y, _ = net.problem.private_test
    learner = net.population.groups[0].learner
    return jax.vmap(lambda params, x, y: learner.example_losses(params, x[None], y[None])[0])(params, x[:], y)


def step_on_test_sets(net, weigh):
    x, y, holders = net.problem.private_test
    losses = net.population.groups[0].learner.example_losses
    gradient = jax.grad(lambda params, n: (losses(params, x[:], y) * weigh(holders, n)).sum())
    change_params(net, jnp.subtract, jax.vmap(gradient)(net.devices[0].params, ROWS))


def decay_by_test_loss(net, shift):
    holders = net.problem.private_test[2]
    losses = measure_test_losses(net, jax.tree.map(lambda x: x[(holders + shift) % N], net.devices[0].params))
    sums = jax.ops.segment_sum(losses, holders, N)
    change_params(net, lambda x: x / (1 + expand_like(sums, x)))


def distill_with_prior(net, reduce):
    prior = reduce(net.predict())
    reweigh = jax.custom_vjp(lambda logits: logits)
    reweigh.defvjp(lambda logits: (logits, None), lambda _, gradient: (gradient / prior,))
    net.distill(net.average(net.predict()), lambda logits, t: optax.softmax_cross_entropy(reweigh(logits), t))


def update_sampled(net, x, destination):
    ids = jax.random.choice(jax.random.fold_in(net._keys.graph, 0), N, (3,), replace=False)
    return x.at[destination(ids)].set(jax.lax.fori_loop(0, 50, lambda _, rows: jnp.tanh(rows), x[ids]))


def step_on_minibatch(net, in_chunks=False):
    problem = net.problem
    learner = net.population.groups[0].learner

    def differentiate(device):
        key, params, indices, count = device
        rows = indices[jax.random.randint(key, (4,), 0, count)]
        return jax.grad(lambda params: learner.example_losses(params, problem.x[rows], problem.y[rows]).mean())(params)

    devices = jax.random.split(net.key(), N), net.devices[0].params, problem.private_indices, problem.private_counts
    gradients = jax.lax.map(differentiate, devices, batch_size=4) if in_chunks else jax.vmap(differentiate)(devices)
    change_params(net, jnp.subtract, scale(0.1, gradients))
    return gradients


def solve(matrix, x):
    return jnp.linalg.solve(matrix, x.reshape(*matrix.shape[:-1], -1)).reshape(x.shape)


MISTAKEN = {
    "copy of a masked broadcast": lambda s, net: net.distill(send_mean(net, mask=s.round % N == ROWS)[ROWS * 0]),
    "sum of a masked broadcast": lambda s, net: net.distill(replicate_tree(send_mean(net, mask=ROWS < 1).sum(0), N)),
    "neighbour's answer": lambda s, net: net.distill(net.answer(pair_up(net))[::-1]),
    "all answers from the server's array": use_all_answers,
    "number of the chosen senders": lambda s, net: choose_senders(s, net, counts_them=True),
    "peer after a million rounds": lambda s, net: change_params(net, lambda x: x + (s.round > 10**6) * x[s.round % N]),
    "peer once in a billion": lambda s, net: change_params(
        net,
        lambda x: jnp.where(expand_like(jax.random.bernoulli(net.key(), 1e-9, (N,)), x), jnp.roll(x, s.round, 0), x),
    ),
    "all local test sets": lambda s, net: step_on_test_sets(net, lambda holders, n: 1.0),
    "neighbour's local test set": lambda s, net: decay_by_test_loss(net, 1),
    "gradient with the prior of all": lambda s, net: distill_with_prior(net, lambda p: p.mean((0, 1))),
    "private fill": lambda s, net: net.upload(p := net.predict(), mask=ROWS > 0, fill=p[0, 0, 0]),
    "sampled rows go elsewhere": lambda s, net: change_params(net, lambda x: update_sampled(net, x, jnp.sort)),
    "smoothing by a linear system": lambda s, net: change_params(net, lambda x: solve(np.eye(N) + 0.1, x)),
}
HONEST = {
    "own row of a masked broadcast": lambda s, net: net.distill(send_mean(net, mask=s.round % N == ROWS)),
    "row 0 of a periodic broadcast": lambda s, net: net.distill(send_mean(net, mask=s.round % 5 == 0)[ROWS * 0]),
    "server reuses its answers": lambda s, net: net.distill(net.broadcast(net.answer(pair_up(net)).mean(0))),
    "own row of the server's array": use_own_answer,
    "own bit of the chosen senders": lambda s, net: choose_senders(s, net, counts_them=False),
    "own local test set by a mask": lambda s, net: step_on_test_sets(net, jnp.equal),
    "own local test set by segments": lambda s, net: decay_by_test_loss(net, 0),
    "gradient with a received prior": lambda s, net: distill_with_prior(net, lambda p: net.average(p)[0].mean(0)),
    "sampled rows return": lambda s, net: change_params(net, lambda x: update_sampled(net, x, lambda ids: ids)),
    "own minibatches in chunks": lambda s, net: step_on_minibatch(net, in_chunks=True),
    "own linear systems": lambda s, net: change_params(net, lambda x: solve(2 * jnp.ones((N, 1, 1)), x)),
    "random step sizes as a matrix": lambda s, net: change_params(
        net, lambda x: jnp.tensordot(jnp.diag(jax.random.uniform(net.key(), (N,))), x, 1)
    ),
}


def check(step, **settings):
    @ddjax.protocol
    def mine(state, net):
        net.train()
        step(state, net)

    return build(**SMALL | settings, algorithm=mine)


@pytest.mark.parametrize("name", MISTAKEN)
def test_a_mistaken_protocol_is_refused(name):
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        check(MISTAKEN[name])


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize("name", HONEST)
def test_an_honest_protocol_is_accepted(name):
    assert check(HONEST[name]).population.size == N


@pytest.mark.second_tier("extensions")
def test_a_broadcast_to_one_architecture_reaches_all_its_devices_and_no_others():
    def learn(net, receivers):
        first = send_mean(net, group=0)[0]
        net.distill(jnp.where(receivers[:, None, None], first, net.predict()))

    assert check(lambda s, net: learn(net, ROWS < 4), **TWO_GROUPS).population.size == N
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        check(lambda s, net: learn(net, ROWS < 5), **TWO_GROUPS)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("convolution", ["native", "products"])
@pytest.mark.parametrize("model", ["cnn", pytest.param("resnet8", marks=pytest.mark.second_tier("integration"))])
def test_the_devices_are_followed_through_the_gradients_of_convolutions(model, convolution):
    settings = {"models": model, "convolution": convolution}

    def share(s, net):
        change_params(net, lambda x, gradient: x + gradient.mean(0), step_on_minibatch(net))

    assert check(lambda s, net: step_on_minibatch(net), **settings).population.size == N
    assert check(lambda s, net: step_on_test_sets(net, jnp.equal), **settings).population.size == N
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        check(share, **settings)


@pytest.mark.parametrize(("pick", "is_honest"), [(lambda x: x, True), (lambda x: x[ROWS * 0], False)])
def test_the_answers_of_a_rule_and_the_masked_broadcast_of_a_method_have_recipients(pick, is_honest):
    @ddjax.consensus_rule
    def rule(s, net):
        net.train(pick(net.answer(net.gather(net.predict())[0][0, ::-1])))

    @ddjax.method
    def method(s, net, step_size):
        return {"x": s.x - step_size * pick(net.broadcast(net.upload(net.grad(s.x)), mask=s.round % N == ROWS))}

    for settings in {"consensus": rule, "mixing": "server"}, {"algorithm": method}:
        if is_honest:
            assert build(**SMALL, **settings).population.size == N
        else:
            with pytest.raises(ddjax.InputError, match=REFUSAL):
                build(**SMALL, **settings)


@pytest.mark.second_tier("training")
def test_the_check_needs_less_memory_than_the_models():
    def prune(x):
        rows = x.reshape(len(x), -1)
        place = jnp.arange(len(x))[:, None], jnp.argsort(jnp.abs(rows))[:, : rows.shape[1] // 2]
        return subtract(rows, jnp.zeros_like(rows).at[place].set(rows[place])).reshape(x.shape)

    tracemalloc.start()
    try:
        experiment = check(lambda s, net: change_params(net, prune), models="mlp_1024_1024", devices=32)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 0.5 * 32 * 4 * experiment.population.parameter_counts()[0]


@pytest.mark.second_tier("extensions")
@given(st.data())
def test_a_compact_map_is_reshaped_like_the_whole_array(data):
    factors = data.draw(st.lists(st.sampled_from([1, 2, 2, 3, 5]), min_size=1, max_size=6))

    def draw_shape(factors):
        cuts = sorted(data.draw(st.lists(st.integers(0, len(factors)), max_size=3)))
        return tuple(int(np.prod(part)) for part in np.split(factors, cuts))

    def expand(x, shape):
        for axis, length in enumerate(shape):
            x = np.repeat(x, length // x.shape[axis], axis)
        return x

    before, after = draw_shape(factors), draw_shape(data.draw(st.permutations(factors)))
    sizes = [data.draw(st.sampled_from([size for size in range(1, n + 1) if n % size == 0])) for n in before]
    x = np.arange(np.prod(sizes)).reshape(*sizes, 1)
    np.testing.assert_array_equal(expand(maps.reshape(x, before, after), after), expand(x, before).reshape(*after, 1))
