"""The engine: nothing a run reports depends on where it is cut, and a loss that is not finite stops it."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.hardware import use_hardware
from testlib.small import (
    CLASSES,
    DIMENSIONS,
    close,
    compressor,
    jit,
    make_distillation,
    make_learners,
    rounds,
    small_problem,
)

import ddjax
from ddjax.backend import sharding
from ddjax.errors import InputError
from ddjax.simulation import memory
from ddjax.simulation.checkpoint import Checkpoints
from ddjax.simulation.metrics import evaluate_devices
from ddjax.simulation.simulation import open_core
from ddjax.simulation.totals import Totals

KEY = jax.random.key(11)


def equal(a, b):
    jax.tree.map(np.testing.assert_array_equal, a, b)


def results(evaluation):
    """What must not depend on the clock."""
    return evaluation._replace(seconds_train=0.0)


@pytest.fixture(scope="module")
def simulation():
    return ddjax.Simulation(make_distillation(make_learners()), small_problem())


@pytest.fixture(scope="module")
def tracking():
    """A simulation whose state has arrays of all kinds."""
    return ddjax.Simulation(make_distillation(make_learners(optimizer=optax.adam(0.01)), "tracking"), small_problem())


@pytest.mark.second_tier("training")
def test_a_run_cut_in_two_is_the_same_to_the_bit(tracking):
    whole, totals = tracking.advance(KEY, tracking.init(KEY), tracking.zeros(), 20)
    first, so_far = tracking.advance(KEY, tracking.init(KEY), tracking.zeros(), 7)
    second, both = tracking.advance(KEY, first, so_far, 20)
    equal(whole, second)
    equal(totals, both)


@pytest.mark.second_tier("training")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["distillation", "choco", "fedavg"])
@pytest.mark.accelerator
def test_a_run_on_all_chips_equals_single_rounds_on_one(name):
    """Eleven devices leave padding on 2, 4 or 8 chips."""
    population = make_learners(size=11)
    algorithm = {
        "distillation": make_distillation(population),
        "choco": ddjax.dsgd(population, ddjax.choco(compressor("random_k:9"), 0.3)),
        "fedavg": ddjax.fedavg(population, fraction=0.5),
    }[name]
    problem = small_problem(devices=11)
    simulation = ddjax.Simulation(algorithm, problem)
    assert simulation.mesh.size == jax.device_count()
    start = jax.device_get(simulation.init(KEY))
    found, _ = simulation.advance(KEY, simulation.init(KEY), simulation.zeros(), 10)
    expected, _ = rounds(algorithm, problem, 10, start, jax.random.fold_in(KEY, 1))
    close(jax.device_get(found), jax.device_get(expected), 1e-4)


@pytest.mark.second_tier("training")
@pytest.mark.accelerator
def test_a_resumed_run_is_the_same_to_the_bit(tracking, tmp_path, caplog):
    checkpoints = Checkpoints(tmp_path / "checkpoints")
    kwargs = {"key": KEY, "rounds": 30, "eval_every": 10}
    history = []
    for snapshot, evaluation in ddjax.iterate(tracking, **kwargs):
        history.append(results(evaluation))
        if evaluation.round == 10:
            checkpoints.save(snapshot, evaluation)
            checkpoints.save(snapshot, evaluation)  # once more does no harm
    (tmp_path / "checkpoints/30.orbax-checkpoint-tmp").mkdir()  # as a killed process may leave it
    checkpoints = Checkpoints(tmp_path / "checkpoints")
    resumed = list(ddjax.iterate(tracking, resume=checkpoints.restore(tracking), **kwargs))
    checkpoints.save(*resumed[-1])
    assert not caplog.records
    for (_, evaluation), before in zip(resumed, history[1:], strict=True):
        equal(results(evaluation), before)
    equal(resumed[-1][0]._replace(seconds_train=0.0), snapshot._replace(seconds_train=0.0))


@pytest.mark.slow
def test_an_interrupted_run_goes_on_between_two_evaluations_to_the_bit(tracking, tmp_path):
    """Whenever it is interrupted, and again and again."""
    kwargs = {"key": KEY, "rounds": 30, "eval_every": 10}
    *_, (whole, _) = undisturbed = [(_copied(s), e) for s, e in ddjax.iterate(tracking, **kwargs)]
    resume, found, rounds = None, [], []
    checkpoints = Checkpoints(tmp_path / "checkpoints")
    while not rounds or rounds[-1] < 30:
        asked = itertools.count()
        run = ddjax.iterate(tracking, resume=resume, interrupted=lambda asked=asked: next(asked) == 2, **kwargs)
        for each in run:
            snapshot, evaluation = each
            if not found or evaluation.round > found[-1].round:
                found.append(evaluation)
        rounds.append(int(snapshot.state.round))
        checkpoints.save(snapshot, evaluation)
        resume = checkpoints.restore(tracking)
    assert any(round % 10 for round in rounds)
    equal(snapshot._replace(seconds_train=0.0), whole._replace(seconds_train=0.0))
    for evaluation, (_, before) in zip(found, undisturbed, strict=True):
        equal(results(evaluation), results(before))


@pytest.mark.second_tier("training")
def test_a_checkpoint_without_memory_of_compression_goes_on(tmp_path):
    """Up to commit de43cb1, devices compressed what they sent, and the server did not; `uint8` loses little."""
    ends = []
    before, after, exact = (
        ddjax.encoded(ddjax.server(), compressor("uint8")),
        ddjax.server(compressor("uint8")),
        ddjax.server(),
    )
    for number, mixer in enumerate((after, exact)):
        old, new = (ddjax.Simulation(ddjax.dsgd(make_learners(), part), small_problem()) for part in (before, mixer))
        checkpoints = Checkpoints(tmp_path / str(number))
        *_, last = ddjax.iterate(old, key=KEY, rounds=3, eval_every=3)
        checkpoints.save(*last)
        *_, (snapshot, _) = ddjax.iterate(new, key=KEY, rounds=6, eval_every=6, resume=checkpoints.restore(new))
        ends.append(jax.tree.leaves(snapshot.state.devices[0].params))
    for compressed, uncompressed in zip(*ends, strict=True):
        np.testing.assert_allclose(compressed, uncompressed, atol=0.02)


def _copied(snapshot):
    return jax.tree.map(np.array, snapshot)


@pytest.mark.slow
def test_the_rounds_do_not_depend_on_the_evaluations(simulation):
    (*_, (a, _)), (*_, (b, _)) = runs = [
        list(ddjax.iterate(simulation, key=KEY, rounds=12, eval_every=number)) for number in (5, 12)
    ]
    equal(a.state, b.state)
    every, rare = ([evaluation for _, evaluation in run] for run in runs)
    assert [e.round for e in every] == [0, 5, 10, 12]
    assert [e.round for e in rare] == [0, 12]
    assert np.average([e.loss for e in every[1:]], weights=[5, 5, 2]) == pytest.approx(rare[1].loss, rel=1e-6)
    assert rare[1].steps == 12 * 6


@pytest.fixture
def loops(monkeypatch):
    """A list that grows whenever the loop over rounds is traced."""
    after, traces = Totals.after, []

    def counted(totals, *arguments):
        traces.append(1)
        return after(totals, *arguments)

    monkeypatch.setattr(Totals, "after", counted)
    return traces


def test_one_compilation_for_any_number_of_rounds(problem, loops):
    algorithm = make_distillation(make_learners())
    traces = []

    def counted(key, state, problem):
        traces.append(1)
        return algorithm.round(key, state, problem)

    ddjax.run(algorithm._replace(round=counted), problem, key=KEY, rounds=23, eval_every=5)
    assert len(traces) == len(loops) == 1


@pytest.mark.second_tier("training")
def test_bytes_are_exact_integers():
    """Directed edges × rounds × payload, past what 32 bits hold."""
    problem = small_problem("star")
    algorithm = make_distillation(make_learners())
    algorithm = algorithm._replace(message_bytes=lambda problem: ddjax.Traffic({"value": 10**12 + 1}))
    _, history = ddjax.run(algorithm, problem, key=KEY, rounds=3, eval_every=2)
    center = 5 * 3 * (10**12 + 1)
    assert history[-1].bytes.sent == history[-1].bytes.received == (center, *[center // 5] * 5)
    assert history[-1].bytes.busiest_link == center // 5
    payload = make_distillation(make_learners()).message_bytes(problem)
    assert payload.peer == {"value": 5 * CLASSES * 4}
    shared = ddjax.dsgd(make_learners(), ddjax.weighted_average()).message_bytes(problem)
    assert shared.peer == {"value": (DIMENSIONS * CLASSES + CLASSES) * 4}


@pytest.fixture(scope="module")
def scripted():
    """A simulation in which device 4 has given losses and steps per round, and a model that may break in round 1."""

    def make(script):
        algorithm = make_distillation(make_learners())

        def round(key, state, problem):
            after, info = algorithm.round(key, state, problem)
            loss = info.loss.at[4].set(script["losses"][state.round])
            return after, info._replace(loss=loss, steps=0 * info.steps + script["steps"])

        def predict(state, x):
            decisions = algorithm.predict(state, x)
            certain = jax.nn.one_hot(decisions[4].argmin(1), CLASSES)
            return decisions.at[4].set(jnp.where(script["breaks"] * state.round > 0, certain, decisions[4]))

        return algorithm._replace(round=round, predict=predict)

    script = {"losses": np.ones(43, np.float32), "steps": 1, "breaks": 1}
    return ddjax.Simulation(make, small_problem(), hyperparameters=script)


def with_losses(scripted, losses, steps=1, breaks=1):
    script = {"losses": np.resize(np.array(losses, np.float32), 43), "steps": steps, "breaks": breaks}
    return scripted.with_problem(small_problem(), script)


@pytest.mark.second_tier("training")
def test_a_loss_that_is_not_finite_stops_the_run_in_its_round(scripted):
    run = ddjax.iterate(with_losses(scripted, [1] * 5 + [np.nan] * 38), key=KEY, rounds=40, eval_every=4)
    assert [next(run)[1].round, next(run)[1].round] == [0, 4]
    with pytest.raises(ddjax.DivergedError) as error:
        next(run)
    assert (error.value.round, error.value.device) == (6, 4)


@pytest.mark.parametrize("steps", [1, 4])
def test_a_loss_far_above_where_it_began_is_divergence_in_its_round(scripted, steps):
    """One bad round is none, a run that has blown up is; the smoothing in NumPy, a step at a time."""
    start = float(scripted.begin(scripted.init(KEY)).watch.start[4])
    losses = np.array([1, 500 / steps, 2, *[60] * 40])  # per step, times the start
    levels = [1.0]
    for loss in np.repeat(losses, steps):
        levels.append(0.95 * levels[-1] + 0.05 * loss)
    expected = 1 + int(np.argmax(np.array(levels[steps::steps]) > 30))
    assert 3 < expected < 30
    for count in (30, 43):
        run = ddjax.iterate(with_losses(scripted, losses * start * steps, steps), key=KEY, rounds=count, eval_every=50)
        next(run)
        with pytest.raises(ddjax.DivergedError, match="but was") as error:
            next(run)
        assert (error.value.round, error.value.device) == (expected, 4)


def test_a_high_loss_of_a_healthy_model_is_no_divergence(scripted):
    runs = [with_losses(scripted, losses, breaks=0) for losses in ([1], [1, 1e4, 1e8])]
    plain, odd = ([*ddjax.iterate(run, key=KEY, rounds=12, eval_every=12)][-1][1] for run in runs)
    np.testing.assert_array_equal(odd.score, plain.score)
    assert (odd.round, odd.steps, odd.bytes) == (12, plain.steps, plain.bytes)


def test_a_recording_stops_where_a_run_diverges(scripted):
    simulation = with_losses(scripted, [1] * 5 + [1e6] * 38)
    state, found = simulation.record(
        KEY, simulation.init(KEY), [4, 5, 8, 12], lambda state, problem: jnp.float32(state.round)
    )
    assert state.round == 6
    np.testing.assert_array_equal(found, [4, 5, np.nan, np.nan])


@pytest.mark.second_tier("training")
def test_a_program_that_was_compiled_is_not_compiled_again(problem, caplog):
    """So that the time that it takes does not include compilation."""
    simulation = ddjax.Simulation(make_distillation(make_learners()), problem)
    state = simulation.init(KEY)

    def measure(state, problem):
        return state.round

    programs = {
        "advance": (
            lambda: simulation.compile_record(KEY, state, [1, 2], measure),
            lambda: simulation.record(KEY, state, [1, 2], measure),
        ),
        "measure": (lambda: simulation.lower("measure").compile(), lambda: simulation.measure(state)),
    }
    with jax.log_compiles():
        for name, (prepare, call) in programs.items():
            compiled = f"XLA compilation of jit({name})"
            prepare()
            assert compiled in caplog.text
            caplog.clear()
            call()
            assert compiled not in caplog.text


@pytest.mark.second_tier("training")
def test_measures_against_numpy(monkeypatch):
    """In one block, and in blocks of 16, which do not divide the 60 examples."""
    problem, population = small_problem(), make_learners(("linear", "mlp"))
    devices = jit(population.init)(KEY)
    s, r = map(
        np.asarray, jax.jit(lambda: [population.predict(devices, x) for x in (problem.x_test, problem.reference)])()
    )
    hits = s.argmax(-1) == np.asarray(problem.y_test)
    for block in (None, 1):
        if block:
            use_hardware(monkeypatch, evaluated_decisions=block)
        measures = jax.jit(lambda: evaluate_devices(lambda x: population.predict(devices, x), problem))()
        np.testing.assert_allclose(measures.score, hits.mean(1), rtol=1e-6)
        assert measures.ensemble_score == pytest.approx((s.mean(0).argmax(-1) == problem.y_test).mean())
        assert measures.disagreement == pytest.approx(((r - r.mean(0)) ** 2).sum(-1).mean(), rel=1e-5)


def test_no_rounds_leave_the_first_state(simulation):
    ((snapshot, evaluation),) = ddjax.iterate(simulation, key=KEY, rounds=0, eval_every=1)
    assert evaluation.round == 0
    assert np.isfinite(snapshot.state.estimate).all()


def test_a_state_made_outside_jit_can_be_advanced(problem, tracking):
    algorithm = make_distillation(make_learners(optimizer=optax.adam(0.01)), "tracking")
    state, _ = tracking.advance(KEY, algorithm.init(KEY, problem), tracking.zeros(), 1)
    assert int(state.round) == 1


def test_bad_lengths_are_refused(simulation):
    with pytest.raises(InputError, match="eval_every"):
        next(ddjax.iterate(simulation, key=KEY, rounds=3, eval_every=0))


@pytest.mark.second_tier("training")
def test_a_compiled_simulation_takes_other_problems_and_hyperparameters(problem, loops):
    """Nothing is traced anew, and the numbers are those of a simulation in which they are constants."""
    traces = []

    def make(numbers):
        if isinstance(numbers["rate"], jax.core.Tracer):
            traces.append(numbers)
        population = make_learners(optimizer=optax.sgd(numbers["rate"]), distillation_weight=numbers["weight"])
        return make_distillation(population, step=numbers["step"])

    def loss(simulation):
        _, totals = simulation.advance(KEY, simulation.init(KEY), simulation.zeros(), 5)
        return np.append(totals.info.loss, simulation.measure(simulation.init(KEY)).score)

    alone = sharding.make_device_mesh(jax.devices()[:1])
    first, other = {"rate": 0.1, "weight": 1.0, "step": 0.3}, {"rate": 0.3, "weight": 5.0, "step": 0.2}
    simulation = ddjax.Simulation(make, problem, alone, first)
    before, count = loss(simulation), len(traces + loops)
    moved = problem._replace(x=problem.x + 1)
    twin = simulation.with_problem(moved, other)
    found = loss(twin)
    assert len(traces + loops) == count
    np.testing.assert_allclose(found, loss(ddjax.Simulation(make(other), moved, alone)), rtol=1e-5)
    np.testing.assert_array_equal(before, loss(simulation))
    assert not np.allclose(before[:6], found[:6])
    larger = problem._replace(x=jnp.concatenate([problem.x, problem.x]))
    assert simulation.fits(moved)
    assert not simulation.fits(larger)
    assert not simulation.fits(small_problem(product="gather"))
    with pytest.raises(ValueError, match="the shapes for which it was compiled"):
        simulation.with_problem(larger, first)


def test_memory_is_counted_from_shapes(simulation):
    least, peak = memory.estimate_run_memory(simulation)
    state = simulation.init(KEY)
    held = (simulation.problem, state, [simulation.zeros()] * 3)  # zeros, and the totals before and after a call
    assert least == sum(leaf.nbytes for leaf in jax.tree.leaves(held))
    # At its peak a round holds at least the soft decisions it mixes and their mixture.
    assert peak > least + 2 * 6 * 5 * CLASSES * 4
    assert memory.available_run_memory() > peak


def test_a_private_loss_that_is_not_finite_ends_no_private_run(scripted):
    def make(script):
        algorithm = open_core(scripted).source(script)
        return algorithm._replace(extras={**algorithm.extras, "has_client_privacy": True})

    private = ddjax.Simulation(make, small_problem(), hyperparameters=scripted.hyperparameters)
    run = ddjax.iterate(with_losses(private, [1, np.nan, np.inf, 1e9]), key=KEY, rounds=8, eval_every=8)
    assert [evaluation.round for _, evaluation in run] == [0, 8]
