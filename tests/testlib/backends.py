"""The plugin of pytest that chooses the backend: a CPU with few optimizations, or with `--accelerator` JAX's own."""

import os
from collections import Counter

import pytest


def pytest_addoption(parser):
    text = "check this machine: run the tests marked `accelerator` on JAX's default backend, with all optimizations"
    parser.addoption("--accelerator", action="store_true", help=text)
    text = "let a CPU follow the execution plan of other hardware, in the processes of pytest itself"
    parser.addoption("--plan", choices=("gpu", "tpu"), help=text)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config):
    """Set the variables that JAX reads when `conftest.py` starts it."""
    if early_config.known_args_namespace.accelerator:
        return
    os.environ.setdefault("JAX_PLATFORMS", "cpu")  # else JAX complains about a GPU, or fills its memory
    # Tests compile much and compute little, so less optimized programs are faster overall.
    os.environ["XLA_FLAGS"] = f"--xla_backend_optimization_level=1 {os.environ.get('XLA_FLAGS', '')}"


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_xdist_auto_num_workers(config):
    """Use one process, because the first one takes a whole TPU, and most of a GPU's memory."""
    return 0 if config.option.accelerator else None


@pytest.hookimpl(trylast=True)
def pytest_configure(config):
    if config.option.plan:
        from ddjax.backend.hardware import HARDWARE  # only after the variables are set

        HARDWARE["cpu"] = HARDWARE[config.option.plan]
    if not config.option.accelerator:
        return
    import jax  # only after the variables are set

    kinds = Counter(device.device_kind for device in jax.devices())
    hardware = ", ".join(f"{count} x {kind}" for kind, count in kinds.items())
    print(f"hardware: {hardware} (backend {jax.default_backend()}, JAX {jax.__version__})")
    if jax.default_backend() == "cpu" and os.environ.get("JAX_PLATFORMS") != "cpu":
        remedy = "install the extra cuda13, cuda or tpu, or set JAX_PLATFORMS=cpu to check the CPU"
        pytest.exit(f"JAX finds no GPU or TPU; {remedy}", returncode=2)
    jax.config.update("jax_default_matmul_precision", "highest")  # as in NumPy; a chip would use TF32 or bfloat16
