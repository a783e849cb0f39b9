"""What ddjax recommends for its variants of distillation."""

import dataclasses
from types import SimpleNamespace

import pytest
from commands import cells

from ddjax.experiments import Settings, build
from ddjax.experiments.descriptions.weaknesses import suggest_variant


def recommended(name, *flags):
    return [getattr(cell.settings, name) for cell in cells("--recommended", *flags)]


def test_the_reference_batch_follows_the_number_of_devices_within_a_sweep():
    assert recommended("reference_batch_size", "--algorithm=dual_distillation", "--devices=16,1024") == [64, 128]


@pytest.mark.parametrize(
    ("flag", "mixing"), [("--devices=8", "tree"), ("--topology=ring", "average"), ("--participation=0.5", "average")]
)
def test_a_tree_is_recommended_only_without_a_chosen_graph_and_without_faults(flag, mixing):
    assert recommended("mixing", "--algorithm=augmented_distillation", flag) == [mixing]


def test_regression_gets_no_loss_for_classes():
    flags = "--algorithm=async_distillation", "--dataset=synthetic_classification,synthetic_regression"
    assert recommended("divergence", *flags) == ["kl", "squared_euclidean"]


def test_distillation_names_the_recommended_variant_only_where_it_has_won():
    run = build(Settings(devices=4, models="linear:2+mlp_4:2"))
    assert "--algorithm=student_distillation" in suggest_variant(run)
    for change in ({"models": "resnet8"}, {"models": "linear:2+lenet:2"}, {"liars": "flip:0.25"}, {"churn": "3:1"}):
        resolved = run.resolved._replace(settings=dataclasses.replace(run.settings, **change))
        assert not suggest_variant(SimpleNamespace(resolved=resolved, facts=run.facts, problem=run.problem))
