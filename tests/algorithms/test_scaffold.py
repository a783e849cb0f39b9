"""SCAFFOLD against a loop over devices in NumPy.

With the same start, minibatches and draws, `train_net_scaffold` of Xtra-Computing/NIID-Bench, which is not the authors'
code, differs by at most 4e−7 in float32 after 10 rounds of 3 steps.
"""

import numpy as np
from testlib.loops import joined, step_on
from testlib.server_loops import KEY, SERVER, STEPS, drawn_rounds
from testlib.small import CLASSES, DEVICES, DIMENSIONS, RATE, close, jit, make_learners, rounds

import ddjax

PARAMETERS = (DIMENSIONS + 1) * CLASSES


def test_scaffold_is_the_algorithm_box_in_numpy(problem):
    algorithm = ddjax.scaffold(make_learners(local_steps=STEPS), fraction=0.5, server_step_size=SERVER)
    state, states = rounds(algorithm, problem, 10)
    step, server = step_on(problem), joined(states[0].params)
    control, own = np.zeros_like(server), np.zeros((DEVICES, *server.shape))
    for clients in drawn_rounds(problem, 10):
        moves, changes = [], []
        for n, batches in clients:
            theta = server
            for rows in batches:
                theta = step(theta, rows) - RATE * (control - own[n])
            new = own[n] - control + (server - theta) / (STEPS * RATE)  # option II
            moves.append(theta - server)
            changes.append(new - own[n])
            own[n] = new
        server = server + SERVER * np.mean(moves, 0)
        control = control + len(clients) / DEVICES * np.mean(changes, 0)
    close(joined(state.params), server, 1e-4)
    close(joined(state.control), control, 1e-4)
    close(joined(state.controls), own, 1e-4)
    close(control, own.mean(0), 1e-6)
    messages = jit(algorithm.round)(KEY, state, problem)[1].messages
    sizes, message = algorithm.message_bytes(problem), "parameters and control variate"
    assert sizes.up == sizes.down == {message: 2 * 4 * PARAMETERS}
    assert messages.up[message].sum() == messages.down[message].sum() == DEVICES // 2
