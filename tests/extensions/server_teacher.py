# ddjax train --include=server_teacher.py --algorithm=server_teacher --local_epochs=1 --learning_rate_schedule=cosine
import dataclasses
from collections import namedtuple

import jax
import jax.numpy as jnp
import optax

import ddjax
from ddjax.algorithms import ALGORITHMS, AlgorithmEntry
from ddjax.algorithms.registry import TRAINING
from ddjax.learning import distill_on_reference, round_keys
from ddjax.types import Info

State = namedtuple("State", "round devices server")


def server_teacher(population):
    teacher = dataclasses.replace(population, groups=[ddjax.Group(population.groups[-1].learner, 1)])

    def round(key, state, problem):
        keys, x, loss = round_keys(key), problem.reference[:], optax.softmax_cross_entropy
        devices, phase = population.train(keys.train, state.round, state.devices, problem)
        mean = population.predict(devices, x).mean(0, keepdims=True)
        targets = (mean + jax.nn.one_hot(problem.reference_labels, mean.shape[-1])) / 2
        server, _ = distill_on_reference(teacher, keys.mix, state.round, state.server, problem, x, targets, loss, 2)
        answers = teacher.predict(server, x).repeat(population.size, 0)
        devices, gap = distill_on_reference(population, keys.mix, state.round, devices, problem, x, answers, loss, 1)
        once = {"value": jnp.ones(population.size, int)}
        info = Info(phase.loss, gap * phase.steps, phase.steps, ddjax.Traffic(up=once, down=once))
        return State(state.round + 1, devices, server), info

    def message_bytes(problem):
        size = {"value": 4 * len(problem.reference) * population.outputs_count(problem)}
        return ddjax.Traffic(up=size, down=size)

    def init(key, problem):
        return State(jnp.int32(0), population.init(key), teacher.init(key))

    return ddjax.Algorithm(init, round, lambda state, x: population.predict(state.devices, x), message_bytes)


ALGORITHMS.add(AlgorithmEntry("server_teacher", server_teacher, uses=TRAINING, traits={"reference_labels"}))
