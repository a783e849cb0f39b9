"""If an optimization below JAX's stable interface fails, a run continues in plain JAX and says so once."""

import functools
from unittest import mock

import jax
import numpy as np
import pytest
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.backend import fallbacks, unstable
from ddjax.backend.sharding import make_device_mesh
from ddjax.models.kernels import operations, primitive, threefry
from ddjax.simulation.programs import Program

BROKEN = mock.Mock(side_effect=AttributeError("JAX has changed"))
needs_compiler = pytest.mark.skipif("bool(operations.load_kernels())", reason="there is no C++ compiler")


@pytest.fixture(autouse=True)
def _first_time(monkeypatch):
    monkeypatch.setattr(fallbacks, "_reported", set())
    monkeypatch.setattr(threefry, "TESTED_VERSIONS", [jax.__version__])
    cached = (operations, "_kernels_work"), (threefry, "_define_substitute")
    for module, name in (*cached, (operations, "load_kernels"), (threefry, "load_kernels")):
        monkeypatch.setattr(module, name, functools.cache(getattr(module, name).__wrapped__))


def check_draws(**options):
    """Two programs give the numbers of JAX, with one warning in all."""
    key, mesh = jax.random.key(1), make_device_mesh(jax.devices()[:1])
    programs = [Program(lambda key: jax.random.bits(key, (3,)), mesh, **options) for _ in range(2)]
    with pytest.warns(UserWarning, match="continues in plain JAX") as warned:
        results = [program(key) for program in programs * 2]
    np.testing.assert_array_equal(results, [jax.random.bits(key, (3,))] * 4)
    assert len(warned) == 1


@needs_compiler
@pytest.mark.parametrize(
    ("module", "name"),
    [(threefry, "_is_supported"), (threefry, "_draw"), (jax.core, "eval_jaxpr"), (jax.ffi, "register_ffi_target")],
)
def test_a_program_survives_a_failing_rewrite(monkeypatch, module, name):
    monkeypatch.setattr(module, name, BROKEN)
    check_draws()


def test_a_program_survives_a_failing_compiler_option():
    check_draws(compiler_options={"xla_option_of_the_past": True})


def test_an_untested_version_of_jax_gets_no_rewrite(monkeypatch):
    monkeypatch.setattr(threefry, "TESTED_VERSIONS", [])
    program = jax.make_jaxpr(jax.random.bits)(jax.random.key(0))
    assert threefry.substitute_random_kernel(program, sharded=False) is program


@pytest.mark.second_tier("integration")
@needs_compiler
def test_a_cnn_trains_without_kernels_that_fail(monkeypatch):
    settings = base_settings("local", models="cnn", dataset="digits", rounds=1, eval_examples=8, verbose=False)
    monkeypatch.setattr(primitive, "_define_primitive", BROKEN)
    with pytest.warns(UserWarning, match="kernels for convolutions failed") as warned:
        losses = [ddjax.train(**settings, convolution=kind).summary["loss"] for kind in ("", "products")]
    assert losses[0] == losses[1]
    assert sum("plain JAX" in str(warning.message) for warning in warned) == 1


@pytest.mark.second_tier("integration")
def test_built_in_models_train_without_any_unstable_interface(monkeypatch):
    monkeypatch.setattr("ddjax.api.functions._LAST_PROGRAMS", None)
    settings = base_settings("distillation", models="mlp_4", verbose=False)
    expected = ddjax.train(**settings).summary
    monkeypatch.setattr(unstable.Interface, "find", lambda interface: None)
    with pytest.warns(UserWarning, match="continues in plain JAX"):
        summary = ddjax.train(**settings).summary
    assert summary["loss"] == pytest.approx(expected["loss"], rel=1e-6)
    assert summary["accuracy_mean"] == expected["accuracy_mean"]


def test_a_feature_whose_interface_is_gone_names_a_tested_version(monkeypatch):
    assert all(value.find() for value in vars(unstable).values() if isinstance(value, unstable.Interface))
    monkeypatch.delattr(jax.core, "eval_context")
    with pytest.raises(ddjax.InputError, match=r"^make_run_function needs jax.core.eval_context, .* install jax==0"):
        ddjax.make_run_function(**base_settings("local"))
