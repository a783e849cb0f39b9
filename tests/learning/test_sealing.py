"""Under differential privacy, a user's code sees neither private examples nor the randomness of DP-SGD."""

import collections
import contextlib
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddjax
from ddjax.algorithms import ALGORITHMS, AlgorithmEntry, Variant, Weights, build_fedavg, dsgd
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.algorithms.registry import MIXING, TRAINING
from ddjax.experiments import build
from ddjax.learning import dp_sgd
from ddjax.learning.sealing import Sealed
from ddjax.stacked import subtract

pytest.importorskip("dp_accounting")

N = 3
PRIVATE = {"epsilon": 4, "models": "linear", "devices": N, "rounds": 2, "seed": 0, "host_devices": 1}
PRIVATE |= {"examples_per_device": 20, "batch_size": 0}
REFUSAL = r"^test_sealing.py, line \d+, `.*epsilon"


class Spy:
    """Records every array that code can reach from its arguments through public names, while the program runs."""

    def __init__(self):
        self.seen = collections.defaultdict(list)
        self.keys = set()

    def __call__(self, place, *arguments):
        self._visit(place, arguments, 0)

    def _visit(self, path, value, depth):
        if isinstance(value, jax.Array):
            is_key = jnp.issubdtype(value.dtype, jax.dtypes.prng_key)
            jax.debug.callback(lambda x: self._record(path, x, is_key), jax.random.key_data(value) if is_key else value)
        elif depth < 9 and not isinstance(value, Sealed):
            for name, part in self._list_parts(value):
                self._visit(f"{path}.{name}", part, depth + 1)

    def _list_parts(self, value):
        if isinstance(value, Mapping):
            yield from value.items()
        elif isinstance(value, tuple | list):
            yield from enumerate(value)
        if type(value).__module__.startswith("ddjax.") and not isinstance(value, ddjax.Population | ddjax.Problem):
            for name in (name for name in dir(value) if name[0] != "_" and name not in getattr(value, "_fields", ())):
                with contextlib.suppress(ddjax.InputError):
                    yield name, getattr(value, name)

    def _record(self, path, x, is_key):
        self.seen[path].append(np.asarray(x).tobytes())
        if is_key:
            self.keys.add(tuple(np.asarray(x).tolist()))

    def watch(self, place, function):
        def watched(*arguments):
            self(place, *arguments)
            return function(*arguments)

        return watched

    def correct(self, key, gradient, params, correction):
        self("correct", key, gradient, params, correction)
        return gradient


def spy_on_protocol(spy):
    def start(net):
        spy("state", net, net.key())
        return {}

    def spied(state, net):
        spy("before", state.round, state.devices, net, net.key())
        spy("train", net.train(correct=spy.correct))
        spy("population", net.population.train(net.key(), state.round, net.devices, net.problem, correct=spy.correct))
        net.distill(net.average(net.predict()))
        spy("after", net, net.predict())

    return {"algorithm": ddjax.protocol(spied, state=start)}, {"state", "before", "correct", "population", "after"}


def spy_on_rule(spy):
    def start(uniform):
        spy("state", uniform)
        return {"z": uniform}

    def draw(key, round, size, count):
        spy("draw", key, round)
        return jnp.arange(count)

    def spied(s, net):
        spy("rule", s.z, s.seen, s.round, net, net.key(), net.predict(), decisions := net.train(s.z))
        return {"z": net.mix(decisions)}

    return {"consensus": ddjax.consensus_rule(spied, state=start, draw=draw)}, {"state", "draw", "rule"}


def spy_on_variant(spy):
    def step(local, device, carried):
        spy("step", local, device)
        return local.update(device, local.gradient), carried

    results = {
        "local": lambda clients: {"correct": spy.correct, "step": step},
        "aggregate": lambda uploads: Weights(uploads.weights),
        "report": lambda clients, params, steps: steps,
        "share": lambda params, server: (),
        "personalize": lambda params, server, memory: ddjax.stacked.replicate_tree(params, N),
    }
    names = [name for name, hook in Variant()._asdict().items() if callable(hook) or name in results]
    assert {*Variant._fields} - {*names} == {"equal_weights", "extra_numbers", "is_frozen"}  # which get no arrays

    def watch(name):
        function = results.get(name) or getattr(Variant(), name)
        parameters = ", ".join(f"x{number}" for number in range(function.__code__.co_argcount))
        scope = {"spy": spy, "function": function}
        return eval(
            f"lambda {parameters}, key=None: (spy({name!r}, {parameters}, key), function({parameters}))[1]", scope
        )

    variant = Variant(**{name: watch(name) for name in names})
    ALGORITHMS.add(FEDERATED("spied", lambda population: build_fedavg(population, "spied", variant)))
    return {"algorithm": "spied"}, {*names, "correct", "step"}


def add_by_hand(wrap):
    def make(population, mixer):
        return wrap(dsgd.dsgd(population, mixer))

    ALGORITHMS.add(AlgorithmEntry("by_hand", make, uses=(*TRAINING, *MIXING), mixes="parameters"))
    return {"algorithm": "by_hand"}


def spy_on_algorithm(spy):
    def wrap(plain):
        return plain._replace(init=spy.watch("init", plain.init), round=spy.watch("round", plain.round))

    return add_by_hand(wrap), {"init", "round"}


INTERFACES = [spy_on_protocol, spy_on_rule, spy_on_variant, spy_on_algorithm]


def run(simulation, spy):
    spy.seen.clear()
    key = jax.random.key(11)  # dry runs show the key 0 to a user's code
    state, totals = simulation.advance(key, simulation.init(key), simulation.zeros(), 2)
    simulation.measure(state)
    jax.effects_barrier()
    return {path: sorted(values) for path, values in spy.seen.items()}, np.asarray(totals.info.loss)


@pytest.mark.parametrize("make", INTERFACES)
def test_another_private_example_changes_nothing_but_the_clipped_gradients(make, monkeypatch):
    add_up = dp_sgd._make_clipped_gradient_sum
    monkeypatch.setattr(dp_sgd, "_make_clipped_gradient_sum", lambda loss, model, norm: add_up(loss, model, 0 * norm))
    spy = Spy()
    settings, places = make(spy)
    simulation = build(**PRIVATE, **settings, private_test=0.2).simulation
    problem = simulation.problem
    row = problem.private_indices[0, 0]
    x_test, y_test, holders = problem.private_test
    changed = problem._replace(
        x=jnp.asarray(problem.x).at[row].multiply(0.5),
        y=problem.y.at[row].set((problem.y[row] + 1) % 10),
        private_test=(x_test, (y_test + 1) % 10, holders),
    )
    seen, loss = run(simulation, spy)
    other_seen, other_loss = run(simulation.with_problem(changed, simulation.hyperparameters), spy)
    assert loss[0] != other_loss[0]
    assert {path.partition(".")[0] for path in seen} >= places
    assert [path for path in seen if seen[path] != other_seen[path]] == []


def test_a_method_takes_no_epsilon():
    @ddjax.method
    def descent(s, net, step_size):
        return {"x": s.x - step_size * net.grad(s.x)}

    with pytest.raises(ddjax.InputError, match="privacy accountant"):
        build(**PRIVATE, algorithm=descent)


def list_descendants(keys):
    """Derive all keys of six generations; `split(key)[i]` is `fold_in(key, i)`."""
    numbers = np.array([0, 1, 2, 2**32 - 1], np.uint32)
    derive = jax.jit(jax.vmap(jax.vmap(jax.random.fold_in, (None, 0)), (0, None)))
    generation = jax.random.wrap_key_data(np.array([*keys], np.uint32))
    found = set(keys)
    for _ in range(6):
        generation = derive(generation, numbers).ravel()
        found |= {*map(tuple, np.asarray(jax.random.key_data(generation)).tolist())}
    return found


@pytest.fixture
def secrets(monkeypatch):
    """A spy on the keys of the noise; each descends from the parent of the key of its Poisson sample."""
    spy = Spy()
    create = dp_sgd.Sample.__init__
    monkeypatch.setattr(
        dp_sgd.Sample, "__init__", lambda self, key, *rest: spy("noise", key) or create(self, key, *rest)
    )
    return spy


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("make", INTERFACES)
def test_no_key_of_a_user_leads_to_the_noise(make, secrets):
    spy = Spy()
    run(build(**PRIVATE, **make(spy)[0]).simulation, spy)
    assert len(secrets.keys) == len(secrets.seen["noise.0"]) >= 2 * N  # no noise is used twice
    assert spy.keys
    assert list_descendants(spy.keys).isdisjoint(secrets.keys)


@pytest.mark.second_tier("training")
def test_the_search_finds_the_noise_of_a_script_that_holds_the_whole_problem(secrets):
    experiment = build(**PRIVATE, algorithm="dsgd")
    key = jax.random.key(5)
    jax.jit(experiment.algorithm.round)(key, experiment.simulation.init(key), experiment.problem)
    jax.effects_barrier()
    assert list_descendants({(0, 5)}) >= secrets.keys > set()


def train_on(net, problem):
    net.devices, _ = net.population.train(net.key(), 0, net.devices, problem)


def train_without_noise(net):
    (group,) = net.population.groups
    plain = ddjax.Population([group._replace(learner=group.learner._replace(protected=False))], batch_size=4)
    plain.train(net.key(), 0, net.devices, net.problem)


def train_with_mapped_gradients(net):
    (group,) = net.population.groups

    def gradient(key, params, *rest, **options):
        both = ddjax.stacked.replicate_tree(params, 2)
        return jax.vmap(lambda params: group.learner.gradient(key, params, *rest, **options))(both)

    mapped = ddjax.Population([group._replace(learner=group.learner._replace(gradient=gradient))], batch_size=0)
    mapped.train(net.key(), 0, net.devices, net.problem)


MISTAKES = {
    "labels as a fill": lambda net: net.upload(net.predict(), fill=jnp.mean(net.problem.y)),
    "labels as a message": lambda net: net.upload(net.problem.y),
    "labels under vmap": lambda net: jax.vmap(jnp.sin)(net.problem.y),
    "labels for NumPy": lambda net: np.bincount(net.problem.y),
    "labels compared": lambda net: net.problem.y == 3,
    "inputs through jit": lambda net: jax.jit(lambda problem: problem.x.mean())(net.problem),
    "row numbers": lambda net: net.problem.private_indices % 10,
    "local test set": lambda net: [*net.problem.private_test],
    "noise multiplier": lambda net: net.problem.protection.noise_multiplier,
    "other noise": lambda net: train_on(net, net.problem._replace(protection=None)),
    "other sizes": lambda net: train_on(net, net.problem._replace(private_counts=net.problem.private_counts // 2)),
    "learner without noise": train_without_noise,
    "two gradients with one noise": train_with_mapped_gradients,
    "losses": lambda net: net.population.train(net.key(), 0, net.devices, net.problem)[1].loss.argmin(),
}


def build_protocol(step):
    @ddjax.protocol
    def mine(state, net):
        net.train()
        step(net)

    return build(**PRIVATE, algorithm=mine, private_test=0.2)


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_refused_with_its_line(name):
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        build_protocol(MISTAKES[name])


def test_a_problem_passes_through_transformations_and_keeps_its_shapes():
    def step(net):
        problem = jax.lax.cond(net.participants[0], lambda x: x, lambda x: x, jax.tree.map(jnp.copy, net.problem))
        assert (problem.x.shape[1:], problem.y.dtype, len(problem.private_indices)) == ((8, 8), jnp.int32, N)
        assert not any(leaf.shape[:1] == problem.y.shape for leaf in jax.tree.leaves(problem))
        train_on(net, problem)

    assert build_protocol(step).private_steps == 4


def take_second_gradient(local, device, carried):
    return local.update(device, local.gradient_at(device.params)), carried


@pytest.mark.parametrize(
    ("variant", "privacy"),
    [
        (Variant(init=lambda key, params, problem: (problem.y[:2], ())), {}),
        (Variant(init=lambda key, params, problem: (problem.y[:2], ())), {"epsilon": None, "client_epsilon": 4}),
        (Variant(local=lambda clients: {"carried": clients.compute_losses(clients.received)}), {}),
        (Variant(local=lambda clients: {"step": take_second_gradient}), {}),
        (Variant(aggregate=lambda uploads: Weights(1 / uploads.losses)), {}),
    ],
)
def test_a_hook_that_reads_private_examples_is_refused(variant, privacy):
    ALGORITHMS.add(FEDERATED("mine", lambda population: build_fedavg(population, "mine", variant)))
    with pytest.raises(ddjax.InputError, match=REFUSAL):
        build(**PRIVATE | privacy, algorithm="mine")


def test_an_algorithm_by_hand_may_report_its_losses_but_not_learn_from_them():
    def wrap(plain):
        def round(key, state, problem):
            state, info = plain.round(key, state, problem)
            (group,) = state.devices
            params = subtract(group.params, jax.tree.map(lambda x: x * info.loss[0], group.params))
            return state._replace(devices=(group._replace(params=params),)), info

        return plain._replace(round=round)

    with pytest.raises(ddjax.InputError, match="training losses"):
        build(**PRIVATE, **add_by_hand(wrap))
