"""Seeds share a program through padding, which must change no result."""

import itertools
import signal

import numpy as np
import optax
import pandas as pd
import pytest
from testlib.commands import posix_only
from testlib.commands import sweep as call
from testlib.interruptions import signal_at
from testlib.samples import sample
from testlib.tiny_runs import base_settings, distinct_algorithms

import ddjax
from ddjax.backend.memo import Memo, share_results
from ddjax.experiments import build
from ddjax.experiments.construction import padding
from ddjax.experiments.result_rows import metrics_row
from ddjax.networks import build_topology
from ddjax.networks.links import pad_links

UNEQUAL = {"partition": "quantity", "examples_per_device": None}
EPOCHS = UNEQUAL | {"local_epochs": 2, "batch_size": 8, "learning_rate_schedule": "cosine"}
GRAPH = {"devices": 64, "examples_per_device": 2, "topology": "erdos_renyi:0.09"}


def list_rows(experiment):
    rows = pd.DataFrame([metrics_row(experiment.record, evaluation) for evaluation in experiment.run()])
    return rows.drop(columns=["seconds_train", "rounds_per_second"]).replace("", np.nan).astype(float)


def build_in_sweep(settings, **options):
    with share_results(Memo(1e9)):
        return build(**settings, **options)


def test_padded_links_are_the_same_matrix_with_the_same_messages():
    networks = [build_topology("erdos_renyi:0.05", 128, seed=seed).network for seed in range(6)]
    x = np.random.default_rng(0).normal(size=(128, 3)).astype(np.float32)
    for links in networks[:2]:
        padded = pad_links(links)
        (matrix,) = links.sample_matrices()
        np.testing.assert_allclose(padded.dense(), matrix.toarray(), rtol=1e-6)
        np.testing.assert_allclose(padded.product(x), matrix @ x, atol=1e-5)
        assert padded.links().sum() == len(links.senders) < len(padded.senders)
    shapes = {(len(padded.senders), *map(np.shape, padded.slots)) for padded in map(pad_links, networks)}
    assert len(shapes) == 1 < len({len(links.senders) for links in networks})


@pytest.mark.parametrize("topology", ["ring", "star"])
def test_regular_graphs_and_hubs_are_not_padded(topology):
    links = build_topology(topology, 128).network
    assert pad_links(links) is links


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "changes", "seeds", "is_shared"),
    [
        ("fedavg", UNEQUAL, (0, 1), True),
        ("fedavg", UNEQUAL | {"batch_size": 0}, (0, 1), False),
        ("fedavg", EPOCHS, (0, 1), True),
        (
            "fedavg",
            EPOCHS | {"learning_rate_schedule": optax.linear_schedule(0.1, 0, 50), "learning_rate": None},
            (0, 1),
            False,
        ),
        ("dsgd", GRAPH | {"message_loss": 0.2}, (0, 1), True),
    ],
)
def test_seeds_share_a_program_if_that_changes_no_number(algorithm, changes, seeds, is_shared):
    settings = base_settings(algorithm, **changes)
    first = build_in_sweep(settings, seed=seeds[0]).simulation
    second = build_in_sweep(settings, seed=seeds[1], like=first)
    assert (second.simulation.traced is first.traced) == is_shared
    if is_shared:
        assert list_rows(second).equals(list_rows(build(**settings, seed=seeds[1])))


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_seeds_that_alternate_between_two_padded_sizes_compile_each_once():
    settings = base_settings("fedavg", **EPOCHS, devices=8)
    simulations = []
    with share_results(Memo(1e9)):
        for seed in range(16):
            simulations.append(build(**settings, seed=seed, like=simulations[-1] if simulations else None).simulation)
    kinds = [(x.problem.private_indices.shape, x.algorithm.extras["population"].sequential) for x in simulations]
    changes = sum(first != second for first, second in itertools.pairwise(kinds))
    assert len({id(simulation.traced) for simulation in simulations}) == len({*kinds}) < changes


_PAIRS = [(algorithm, kind) for algorithm in distinct_algorithms() for kind in ("epochs", "graph")]


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize(("algorithm", "kind"), sample(_PAIRS, 0, slow=2, always=[("distillation", "graph")]))
def test_no_algorithm_notices_its_padding(algorithm, kind):
    settings = base_settings(algorithm, **EPOCHS if kind == "epochs" else GRAPH)
    try:
        alone = build(**settings)
    except ddjax.InputError as error:  # the algorithm has no epochs or no graph, which a sweep refuses too
        with pytest.raises(type(error)):
            build_in_sweep(settings)
        return
    pd.testing.assert_frame_equal(list_rows(build_in_sweep(settings)), list_rows(alone), rtol=1e-5, atol=1e-7)


@pytest.mark.second_tier("integration")
@posix_only
@pytest.mark.parametrize("padded_part", [0, 1])
def test_a_checkpoint_continues_with_more_or_less_padding(tmp_path, capsys, padded_part):
    """Sweeps of ddjax 0.14 had no padding."""
    flags = ["--algorithm=dsgd", "--models=linear", "--devices=64", "--topology=erdos_renyi:0.09", "--rounds=6"]
    flags += ["--eval_every=3", "--message_loss=0.2"]
    assert call(*flags, f"--output_dir={tmp_path / 'whole'}") == 0
    for part, code in enumerate((128 + signal.SIGTERM, 0)):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("ddjax.simulation.runner.adapt_pace", lambda rounds, seconds, block: 1)
            if part != padded_part:
                patch.setattr(padding, "pad_links", lambda links: links)
            if code:
                signal_at(patch, 4)
            assert call(*flags, f"--output_dir={tmp_path / 'cut'}") == code
    assert "resumed at round 4" in capsys.readouterr().err
    assert (tmp_path / "cut/results.csv").read_bytes() == (tmp_path / "whole/results.csv").read_bytes()
