"""The recipes of NTK-DFL and DisPFL, against NumPy loops over devices and links, and counts of bytes by hand."""

import ast
import runpy

import jax
import numpy as np
import pytest
from scipy.integrate import solve_ivp
from scipy.special import softmax
from testlib.manual import ROOT
from testlib.samples import sample

import ddjax
from ddjax.experiments import build

RNG = np.random.default_rng(0)
LABELS = np.arange(90) % 3
INPUTS = (RNG.normal(size=(90, 5)) + 2 * np.eye(5)[LABELS]).astype(np.float32)
SIZE = 3 * 5 + 3  # parameters
SMALL = {"dataset": (INPUTS[:60], LABELS[:60], INPUTS[60:], LABELS[60:]), "reference_dataset": "none"}
SMALL |= {"models": "linear", "devices": 5, "topology": "path", "rounds": 3, "eval_every": 3, "host_devices": 1}
NAMES = ["ntk_dfl", "dispfl"]


def load(name):
    return runpy.run_path(str(ROOT / f"docs/recipes/{name}.py"))[name]


def run(name, **settings):
    """Return the first and the last state, the bytes, the mixing matrix, and each device's inputs and labels."""
    experiment = build(**SMALL, algorithm=load(name), partition="quantity", **settings)
    states = [(jax.tree.map(np.array, snapshot.state), last) for snapshot, last in experiment.iterate()]
    problem = experiment.problem
    rows = [np.asarray(row[:count]) for row, count in zip(problem.private_indices, problem.private_counts, strict=True)]
    assert len({*map(len, rows)}) > 1
    x = np.c_[np.ones(60), np.asarray(problem.x)]
    data = [(x[held], np.eye(3)[np.asarray(problem.y)[held]]) for held in rows]
    return states[0][0], states[-1][0], states[-1][1].bytes.total, experiment.topology.matrices[0].toarray(), data


def as_matrices(params):
    """Return `[N, K, 1 + D]`, with the biases first."""
    return np.concatenate([params["dense"]["bias"][..., None], params["dense"]["kernel"]], -1)


@pytest.mark.second_tier("extensions")
def test_ntk_dfl_equals_a_loop():
    first, last, sent, mixing, data = run("ntk_dfl", learning_rate=0.05, kernel_steps=10)
    models = as_matrices(first.devices[0].params).astype(float)
    expected_bytes = 0
    for round in range(3):
        rate = 0.05 * np.exp(-0.07 * round)
        models = np.tensordot(mixing, models, 1)
        for device, model in enumerate(models):
            neighbors = np.flatnonzero(mixing[device])
            x, y = (np.concatenate([data[n][part] for n in neighbors]) for part in (0, 1))
            kernel = x @ x.T  # each output of a linear model has the Jacobian x

            def slope(time, logits, kernel=kernel, y=y):
                return (kernel @ (y - softmax(logits.reshape(-1, 3), 1))).ravel() / len(y)

            times = rate * np.arange(10)
            path = solve_ivp(slope, times[[0, -1]], (x @ model.T).ravel(), t_eval=times, rtol=1e-9, atol=1e-9).y
            residuals = sum(softmax(logits.reshape(-1, 3), 1) - y for logits in path.T)
            model -= rate * residuals.T @ x / len(y)
            mask_bytes = -(-max(len(labels) for _, labels in data) // 8)
            for neighbor in neighbors[neighbors != device]:
                expected_bytes += 2 * 4 * SIZE + len(data[neighbor][1]) * 4 * (3 * SIZE + 3 + 1) + mask_bytes
    np.testing.assert_allclose(as_matrices(last.devices[0].params), models, atol=2e-5)
    assert sent == expected_bytes


def move_mask(mask, weights, gradient, fraction):
    count = int(np.ceil(fraction * mask.sum()))
    places = [*np.ndindex(mask.shape)]
    mask = mask.copy()
    used = [place for place in places if mask[place]]
    for place in sorted(used, key=lambda place: abs(weights[place]))[:count]:
        mask[place] = False
    unused = [place for place in places if not mask[place]]
    for place in sorted(unused, key=lambda place: -abs(gradient[place]))[:count]:
        mask[place] = True
    return mask


@pytest.mark.second_tier("extensions")
def test_dispfl_equals_a_loop():
    first, last, sent, mixing, data = run("dispfl", learning_rate=0.3, batch_size=0, local_steps=2, anneal_rounds=4)
    models = as_matrices(first.devices[0].params).astype(float)
    earlier = masks = as_matrices(first.variables["masks"])
    # Of 9 weights, the 3 biases and the 3 × 5 kernel get shares of 3 to 8.
    assert (masks[..., 0].sum(1) == 2).all()
    assert (masks[..., 1:].sum((1, 2)) == 7).all()
    for round in range(3):
        counts = np.tensordot(1.0 * (mixing != 0), earlier, 1)
        models = masks * np.tensordot(1.0 * (mixing != 0), earlier * models, 1) / np.maximum(counts, 1)
        earlier, masks = masks, masks.copy()
        for model, mask, (x, y) in zip(models, masks, data, strict=True):
            for step in range(3):
                gradient = (softmax(x @ model.T, 1) - y).T @ x / len(y)
                model -= 0.3 * mask * gradient * (step < 2)
            for part in np.s_[:, :1], np.s_[:, 1:]:
                mask[part] = move_mask(mask[part], model[part], gradient[part], (1 + np.cos(np.pi * round / 4)) / 4)
    np.testing.assert_array_equal(as_matrices(last.variables["masks"]), masks)
    assert len({mask.tobytes() for mask in masks}) > 1
    np.testing.assert_allclose(as_matrices(last.devices[0].params), models, atol=1e-6)
    assert sent == 3 * 8 * (9 * 4 + 3)


@pytest.mark.parametrize("name", NAMES)
def test_a_recipe_has_at_most_30_lines_of_code(name):
    text = (ROOT / f"docs/recipes/{name}.py").read_text("utf-8")
    functions = [node for node in ast.parse(text).body if isinstance(node, ast.FunctionDef)]
    lines = text.splitlines()[functions[0].lineno - 1 :]
    assert sum(not line.strip().startswith('"""') for line in filter(None, lines)) <= 30


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("name", sample(NAMES, 0, slow=1))
def test_a_recipe_resumes_with_compression_lost_messages_and_a_clock(name, tmp_path):
    settings = SMALL | {"algorithm": load(name), "topology": "fresh_random_regular:2", "eval_every": 1}
    settings |= {"compressor": "float16", "message_loss": 0.3, "clock": "phones", "verbose": False}
    whole = ddjax.train(**settings)
    ddjax.train(**settings | {"rounds": 1}, output_dir=tmp_path, checkpoint_every=1)
    resumed = ddjax.train(**settings, output_dir=tmp_path, checkpoint_every=1, resume=True)
    columns = ["accuracy_mean", "accuracy_average_model", "disagreement", "bytes_sent_total", "seconds_phones"]
    np.testing.assert_allclose(whole.metrics[columns], resumed.metrics[columns], 1e-6)
    assert whole.summary["accuracy_mean"] > whole.metrics["accuracy_mean"][0]
    assert whole.summary["seconds_phones"] > 0
    width = build(**SMALL, algorithm="dsgd").problem.private_indices.shape[1]
    uncompressed = 4 * 9 + 3 if name == "dispfl" else 4 * (2 * SIZE + 60 / 5 * (3 * SIZE + 4)) + width / 8
    assert 0 < whole.summary["bytes_sent_total"] < 0.6 * 3 * 10 * uncompressed


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("name", NAMES)
def test_a_recipe_runs_on_4096_devices_with_memory_for_their_links(name):
    settings = SMALL | {"devices": 4096, "topology": "fresh_random_regular:4", "rounds": 2, "eval_devices": 16}
    experiment = build(**settings, algorithm=load(name), partition="overlapping_iid", examples_per_device=2)
    first, last = experiment.run()
    assert last.average_score > first.average_score
    per_link = 4 * 9 + 3 if name == "dispfl" else 4 * (2 * SIZE + 2 * (3 * SIZE + 4)) + 1
    assert last.bytes.total == 2 * 4096 * 4 * per_link
    assert "4096,4096" not in str(experiment.simulation.traced.jaxpr)
