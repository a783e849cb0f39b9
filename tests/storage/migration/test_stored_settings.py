"""Stored settings of released versions, in today's names and values."""

import dataclasses

import pytest

from ddjax.settings.checks import check_settings
from ddjax.settings.record import Record
from ddjax.storage.migration.runs import upgrade_flags

# All settings that decided the numbers of a run of commit 442a648, at their defaults there.
FIRST_FORMAT = {
    "algorithm": "distillation",
    "rounds": 3000,
    "seed": 0,
    "dataset": "digits",
    "target_column": "",
    "partition": "",
    "dirichlet_alpha": 0.5,
    "examples_per_device": 0,
    "reference_size": 0,
    "eval_examples": 0,
    "devices": 32,
    "models": "mlp",
    "activation": "gelu",
    "topology": "ring",
    "mixing_weights": "",
    "mixing": "average",
    "compressor": "",
    "choco_step_size": 0.0,
    "message_fraction": 1.0,
    "client_fraction": 1.0,
    "divergence_threshold": 1.0,
    "check_every": 10,
    "consensus": "gradient",
    "consensus_step_size": 0.0,
    "consensus_step_size_schedule": "constant",
    "distillation_weight": 10.0,
    "divergence": "squared_euclidean",
    "temperature": 1.0,
    "reference_batch_size": 64,
    "optimizer": "sgd",
    "learning_rate": 0.05,
    "learning_rate_schedule": "constant",
    "batch_size": 16,
    "local_steps": 1,
    "local_epochs": 0,
}


def test_defaults_of_the_first_format_are_todays_but_for_the_learning_rate():
    settings = Record(**upgrade_flags(FIRST_FORMAT))
    assert dataclasses.replace(settings, learning_rate=None) == Record()
    assert settings.learning_rate == 0.05


def test_fedmd_of_the_first_format_is_the_average_of_soft_decisions_at_a_server():
    assert upgrade_flags(FIRST_FORMAT | {"algorithm": "fedmd"})["algorithm"] == "server_distillation"
    assert upgrade_flags(Record(algorithm="fedmd").values()) == Record(algorithm="fedmd").values()


@pytest.mark.parametrize("consensus", ["tracking", "neighbors"])
def test_settings_that_had_no_effect_are_dropped_where_they_are_refused_today(consensus):
    idle = {"consensus_step_size": 0.3, "consensus_step_size_schedule": "cosine"}
    check_settings(Record(**upgrade_flags(FIRST_FORMAT | {"consensus": consensus} | idle)))
    assert upgrade_flags(FIRST_FORMAT | idle) == upgrade_flags(FIRST_FORMAT) | idle


def test_a_setting_that_a_cell_does_not_use_stays_empty():
    unused = FIRST_FORMAT | {"consensus": "tracking", "consensus_step_size": None}
    assert upgrade_flags(unused)["consensus_step_size"] is None
