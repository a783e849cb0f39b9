"""Formulas stand wherever numbers do, and everything that reads their settings gets their values."""

import json
from functools import partial

import jax.numpy as jnp
import numpy as np
import pytest

import ddjax

pytestmark = pytest.mark.usefixtures("sketched")

# Each device has L = 4 and μ = 1.
study = partial(ddjax.convergence, algorithm="fedavg", dataset="quadratic:0:10:4:1", devices=4, rounds=3, verbose=False)


@pytest.mark.second_tier("integration")
def test_a_function_gets_the_constants_that_it_names_and_keeps_what_it_has_bound():
    rates = [
        lambda L=1: 1 / L,
        partial(lambda L, offset: 1 / (L + offset), offset=4),
        partial(lambda L, mu: mu / L, mu=0.1),
        *(lambda L, c=c: 1 / (c * L) for c in np.arange(3, 5)),
    ]
    np.testing.assert_allclose(study(learning_rate=rates).runs["step_size"], [1 / 4, 1 / 8, 1 / 40, 1 / 12, 1 / 16])


@pytest.mark.second_tier("integration")
def test_formulas_come_from_flag_files_and_can_be_excluded(tmp_path):
    def half(L):
        return 0.5 / L

    (path := tmp_path / "a.flags").write_text("--learning_rate=1/L,min(1,mu/8),0.1\n", "utf-8")
    assert study(flagfile=path, exclude="learning_rate=min(1, mu/8)").runs["step_size"].tolist() == pytest.approx(
        [0.25, 0.1]
    )
    runs = study(learning_rate=[half, "1/L"], exclude={"learning_rate": half}).runs
    assert runs["step_size"].tolist() == pytest.approx([0.25])


@pytest.mark.slow
def test_the_closed_form_and_the_derived_settings_use_the_value_of_a_formula(tmp_path):
    rng = np.random.default_rng(1)
    x = rng.normal(size=(60, 2))
    settings = {"algorithm": "distillation", "consensus": "tracking", "dataset": (x, x @ [1, -1] + rng.normal(size=60))}
    study(**settings, rounds=0, distillation_weight=[2.0, "N/2"], output_dir=tmp_path)
    number, formula = json.loads((tmp_path / "summary.json").read_text("utf-8"))["curves"]
    assert formula["final"]["distance_to_solution"][0] < 1e-8
    assert formula["derived"] == number["derived"]


@pytest.mark.second_tier("integration")
def test_a_stable_formula_is_accepted_where_a_third_would_be_unstable():
    settings = {"algorithm": "distillation", "dataset": "synthetic_regression", "topology": "hypercube"}
    settings |= {"devices": 64, "learning_rate": 0.01}
    with pytest.raises(ddjax.InputError, match="unstable"):
        study(**settings, consensus_step_size=0.318)
    assert study(**settings, consensus_step_size="0.1/N").runs["consensus_step_size_value"].item() == 0.1 / 64


@pytest.mark.second_tier("integration")
def test_a_formula_with_the_smoothness_of_a_device_loss_gets_a_note():
    loss = ddjax.DeviceLoss(lambda x, c: jnp.sqrt(1 + ((x - c) ** 2).sum()), [-5.0, 5.0], np.array([4.0]), True)
    runs = ddjax.convergence(loss=loss, algorithm="fedavg", learning_rate=["1/L", "1/N"], rounds=3, verbose=False).runs
    assert ["can be unsafe" in note for note in runs["note"]] == [True, False]
