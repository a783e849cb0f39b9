"""The page "How it works": its program gives the numbers of ddjax, and its table points to existing code."""

import importlib
import operator
import re

import jax
import numpy as np
import optax
import pytest
from testlib.loops import Drawn
from testlib.manual import ROOT, blocks, steps
from testlib.small import BATCH, REFERENCE_BATCH, close

import ddjax

PAGE = ROOT / "docs/how_it_works.md"
PROGRAM = "".join(blocks(PAGE, "python"))  # the blocks of the language `py` only inspect this program


def test_the_program_is_short():
    assert len(PROGRAM.splitlines()) <= 50


def read_decimals(text):
    return [float(number) for number in re.findall(r"\d+\.\d+", text)]


@pytest.mark.second_tier("integration")
def test_the_program_prints_what_the_page_shows_and_gives_the_numbers_of_ddjax(capsys):
    page = {}
    for step in steps(PAGE):
        exec(step.text, page)
    assert page["accuracy"].min() > 0.8
    shown = read_decimals("".join(blocks(PAGE, "text")))
    np.testing.assert_allclose(read_decimals(capsys.readouterr().out), shown, atol=0.011)  # the last digit may differ

    devices, private = page["N"], page["private"]
    ring = ddjax.networks.as_network(ddjax.build_topology("ring", devices).network)
    data = {name: page[name] for name in ("x", "y", "reference", "x_test", "y_test")}
    counts = np.full(devices, private.shape[1], np.int32)
    problem = ddjax.Problem(**data, private_indices=private, private_counts=counts, network=ring)
    model = ddjax.build_model("linear", (page["D"],), page["K"])
    learner = ddjax.supervised_learner(model, optax.sgd(page["eta"]), distillation_weight=page["rho"])
    population = ddjax.Population([ddjax.Group(learner, devices)], BATCH, uniform_start=True)
    algorithm = ddjax.distillation(
        population, ddjax.weighted_average(), reference_batch_size=REFERENCE_BATCH, consensus_step_size=page["zeta"]
    )
    simulation, key, rounds = ddjax.Simulation(algorithm, problem), jax.random.key(0), 40
    state = simulation.init(key)
    params, estimates = state.devices[0].params["dense"], np.full((devices, page["R"], page["K"]), 1 / page["K"])
    for round in range(rounds):
        drawn = Drawn(jax.random.fold_in(jax.random.fold_in(key, 1), round), problem)
        params, estimates = page["run_round"](params, estimates, np.array(drawn.private)[:, 0], drawn.reference)

    state, _ = simulation.advance(key, state, simulation.begin(state), until=rounds)
    close((state.devices[0].params["dense"], state.estimate), (params, estimates), 1e-4)


def test_the_table_points_from_the_program_to_the_package():
    table = PAGE.read_text("utf-8").partition("| in the program ")[2]
    rows = [line.split("|")[1:4] for line in table.splitlines() if line.startswith("|")][2:]
    assert rows
    for row in rows:
        words, (file,), (name,) = (re.findall(r"`(.+?)`", cell) for cell in row)
        assert all(re.search(rf"\b{word}\b", PROGRAM) for word in words), words
        module = importlib.import_module("ddjax." + file.removesuffix(".py").replace("/", "."))
        assert operator.attrgetter(name)(module).__module__ == module.__name__
