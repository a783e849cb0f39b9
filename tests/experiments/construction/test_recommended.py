"""What ddjax recommends for its variants of distillation."""

import numpy as np
import pytest
from testlib.commands import cells

import ddjax
from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses


def recommended(name, *flags):
    return [getattr(cell.settings, name) for cell in cells("--recommended", *flags)]


def test_the_reference_batch_follows_the_number_of_devices_within_a_sweep():
    assert recommended("reference_batch_size", "--algorithm=dual_distillation", "--devices=16,1024") == [64, 128]


@pytest.mark.parametrize(
    ("flag", "mixing"),
    [
        ("--devices=8", "tree"),
        ("--topology=ring", "tree"),
        ("--topology=directed_ring", "average"),
        ("--participation=0.5", "average"),
    ],
)
def test_a_tree_is_recommended_only_on_an_undirected_graph_without_faults(flag, mixing):
    assert recommended("mixing", "--algorithm=augmented_distillation", flag) == [mixing]


def test_regression_gets_no_loss_for_classes():
    flags = "--algorithm=async_distillation", "--dataset=synthetic_classification,synthetic_regression"
    assert recommended("divergence", *flags) == ["kl", "squared_euclidean"]


def test_distillation_gets_tracking_for_exact_messages_and_kl_for_many_classes(tmp_path):
    np.savez(path := tmp_path / "many.npz", x=np.random.default_rng(0).normal(size=(600, 2)), y=np.arange(600) % 60)
    datasets = f"--dataset=synthetic_regression,digits,{path}"
    assert recommended("divergence", datasets) == ["squared_euclidean", "squared_euclidean", "kl"]
    assert recommended("consensus", datasets) == ["fresh_tracking"] * 3
    assert recommended("consensus", "--mixing=median") == ["gradient"]


@pytest.mark.parametrize(
    ("weak", "remedy", "words"),
    [
        ({"algorithm": "fedmd", "local_steps": 1}, {"local_steps": None, "local_epochs": 1}, "set --local_epochs"),
        ({"algorithm": "ds_fl", "local_steps": 1}, {"local_steps": None, "local_epochs": 1}, "set --local_epochs"),
    ],
)
def test_a_weak_setting_has_a_warning_that_its_remedy_removes(weak, remedy, words):
    first, second = (build(devices=2, models="linear", **weak | change) for change in ({}, remedy))
    assert words in "".join(describe_weaknesses(first))
    assert not [*describe_weaknesses(second)]


@pytest.mark.second_tier("integration")
def test_a_default_run_recommends_no_other_partition_or_algorithm(capsys):
    ddjax.train(rounds=0, host_devices=1)
    overview = capsys.readouterr().out
    assert "  partition  dirichlet, alpha 0.5: label skew" in overview
    for advice in ("  note ", "class_shares", "student_distillation", "recommended"):
        assert advice not in overview


def test_one_given_step_replaces_the_recommended_epochs():
    assert recommended("local_epochs", "--algorithm=fedavg") == [5]
    assert recommended("local_epochs", "--algorithm=fedavg", "--local_steps=1") == [0]
