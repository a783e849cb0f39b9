"""Student distillation with partial participation, against a loop in which each device fits the means it missed."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.loops import Drawn, joined, step_on, with_bias
from testlib.records import plain_record
from testlib.small import jit, make_learners, small_problem

import ddjax
from ddjax.experiments import build
from ddjax.learning import draw_without_replacement, round_keys
from ddjax.learning.reference_phase import draw_reference
from ddjax.networks import Faulty, as_network
from ddjax.simulation.accounting import count_bytes
from ddjax.simulation.faults import with_faults
from ddjax.simulation.timing import Timing
from ddjax.types import Info, Traffic

DEVICES, ROUNDS, MESSAGE = 10, 12, 3 * 3 * 4
KEYS = [jax.random.fold_in(jax.random.key(7), t) for t in range(ROUNDS)]


def simulate(mixer, spec="ring", **faults):
    problem = small_problem(spec, devices=DEVICES)
    problem = problem._replace(network=Faulty(as_network(problem.network), **faults))
    population = make_learners(("linear", "linear"), DEVICES, local_steps=2)
    options = {"reference_batch_size": 3, "views": "plain", "damping": 0.0}
    algorithm = with_faults(ddjax.student_distillation(population, mixer, **options))
    step, states, infos = jit(algorithm.round), [jit(algorithm.init)(jax.random.key(3), problem)], []
    for key in KEYS:
        state, info = step(key, states[-1], problem)
        states.append(state)
        infos.append(jax.device_get(info))
    return problem, states, infos, algorithm.message_bytes(problem)


def sampled(key, participation):
    numbers = draw_without_replacement(round_keys(key).mix, DEVICES, int(participation * DEVICES))
    return np.isin(np.arange(DEVICES), numbers)


def models_of(state):
    return np.concatenate([joined(stacked.params) for stacked in state.devices])


def fit(model, x, mean):
    target = mean - 0.2 * model @ x.T
    target -= target.mean(0)
    return np.linalg.lstsq(x, target.T / max(np.square(target).mean() ** 0.5, 1))[0].T


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(
    ("faults", "decay"),
    [
        ({"participation": 0.2, "churn": (2.0, 3.0), "message_loss": 0.3}, 0.0),
        ({"participation": 0.6, "churn": (2.0, 3.0), "message_loss": 0.3}, 0.9),
    ],
)
def test_a_server_serves_devices_that_fetch_and_fit_the_means_that_they_missed(faults, decay):
    problem, states, infos, sizes = simulate(ddjax.server(), **faults)
    models, step = models_of(states[0]), step_on(problem)
    residuals, history, known, counts = 0 * models, [], np.zeros(DEVICES, int), []
    last, momentum = 0 * models, 0 if decay else 0.5

    def catch_up(n):
        changes = []
        for x, mean in history[known[n] :]:
            changes.append(fit(models[n], x, mean) + momentum * last[n])
            models[n], last[n] = models[n] + changes[-1], changes[-1]
        known[n] = len(history)
        return changes

    for t, (key, state, info) in enumerate(zip(KEYS, states, infos, strict=False)):
        present = sampled(key, faults["participation"]) & np.asarray(getattr(state, "on", True))
        reached = present & np.asarray(problem.network.arrivals(round_keys(key).graph, t)[1])
        x = with_bias(np.asarray(draw_reference(round_keys(key).reference, problem, 3), float))
        lost = (len(history) - known)[present & ~reached].sum()
        residuals, received, messages = decay * residuals, np.zeros(DEVICES, int), []
        for n in np.flatnonzero(reached):
            received[n] = len(catch_up(n)) + 1
            first, second = Drawn(key, problem, 2).private[n]
            residuals[n] += step(step(models[n], first), second) - models[n]
            messages.append((residuals[n] + 0.2 * models[n]) @ x.T)
        history += [(x, np.mean(messages, 0))] if messages else []
        for n in np.flatnonzero(reached):
            residuals[n] -= catch_up(n)[0]
        traffic = count_bytes(info.messages, sizes, problem.network)
        np.testing.assert_equal([traffic.sent, traffic.received], [MESSAGE * reached, MESSAGE * received])
        assert traffic.server == MESSAGE * (received.sum() + lost)
        np.testing.assert_equal(info.steps, 2 * reached)
        counts.append(reached.sum())
    for n in range(DEVICES):
        catch_up(n)
    np.testing.assert_allclose(models_of(states[-1]), models, atol=2e-4)
    assert bool(jax.tree.leaves(states[-1].residuals)) == bool(decay)
    assert min(counts) == 0
    assert max(counts) > 1 + bool(decay)


@pytest.mark.second_tier("extensions")
def test_over_a_tree_all_devices_receive_the_mean_and_only_paths_from_sampled_devices_carry_sums():
    _, served, _, _ = simulate(ddjax.server(), participation=0.3)
    problem, relayed, infos, sizes = simulate(ddjax.tree(), "path", participation=0.3)
    np.testing.assert_allclose(models_of(relayed[-1]), models_of(served[-1]), atol=1e-4)
    for key, info in zip(KEYS, infos, strict=True):
        sums, means = np.flatnonzero(sampled(key, 0.3)).max(), DEVICES - 1  # device 0 is the root
        assert count_bytes(info.messages, sizes, problem.network).total == (sums + means) * MESSAGE


def test_a_returning_device_needs_the_time_to_fetch_and_fit():
    ones = np.ones((2, 1))
    timing = Timing(("one",), ones, 10 * ones, ones / 8, ones / 4, 2 * ones, ones, 0 * ones, digest=100 * ones)
    counts = {"mean": jnp.array([1, 0]), "missed mean": jnp.array([3, 0])}
    messages = Traffic(up={"value": jnp.array([1, 0])}, down=counts)
    sizes = Traffic(up={"value": 8}, down=dict.fromkeys(counts, 8))
    times = timing.after(0 * ones, Info(ones, ones, jnp.array([4, 0]), messages), sizes)
    catching_up, sending, receiving = 2 + 3 * (2 + 100), 4 + 10 + 1 + 1, 1 + 2 + 100
    np.testing.assert_allclose(times, catching_up + sending + receiving)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_every_fit_costs_energy_with_a_server_and_over_a_tree(tmp_path):
    profile = tmp_path / "chips.csv"
    profile.write_text(
        "gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts\n" + "1,1,1,1,1,0\n" * 4, "utf-8"
    )
    for mixing in ("server", "tree"):
        settings = {"devices": 4, "models": "linear", "participation": 0.25, "rounds": 9, "clock": str(profile)}
        experiment = build(algorithm="student_distillation", mixing=mixing, **settings)
        last, timing = experiment.run()[-1], jax.device_get(experiment.simulation.timing)
        fits = 4 * 9 if mixing == "tree" else sum(last.bytes.received) / (64 * 10 * 4)
        joules = 9 * (timing.step + timing.phase)[0, 0] + fits * timing.digest[0, 0]
        assert fits > 9
        np.testing.assert_allclose([*last.joules.values()], joules / 4, 1e-5)


def test_a_run_says_which_mixer_it_takes_and_whether_decay_applies():
    def resolve(**settings):
        record = plain_record(algorithm="student_distillation", **settings)
        return record.mixing, "decay" in record.used

    assert resolve() == resolve(mixing="tree", participation=0.5) == ("tree", True)
    assert resolve(churn="3:1") == resolve(message_loss=0.1) == resolve(participation=0.3) == ("server", True)
    assert resolve(participation=0.25) == ("server", False)
    with pytest.raises(ddjax.InputError, match=r"decay has no effect .* at most 0\.25"):
        build(algorithm="student_distillation", participation=0.1, decay=0.5)
