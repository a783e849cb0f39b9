"""Target accelerators: XLA can compile for them without the hardware, if their compiler is installed."""

import importlib.util
import re
from collections.abc import Callable
from importlib.metadata import requires, version
from pathlib import Path
from typing import NamedTuple

import jax

from ddjax.backend import unstable
from ddjax.backend.accelerators import predict_gpu_memory_limit
from ddjax.backend.host import read_xla_flags
from ddjax.errors import InputError
from ddjax.registry import Argument, Entry, Registry
from ddjax.text import install_hint

# Number of chips → shape of the slice.
_SLICES = {1: "1x1", 4: "2x2", 8: "2x4", 16: "4x4", 32: "4x8", 64: "8x8"}
_GPUS = (1, 2, 4, 8)  # GPUs per host
_H100 = Path(__file__).with_name("h100.txtpb")


class Target(NamedTuple):
    """A set of identical accelerators for which a benchmark compiles, such as four TPU v5e chips.

    Attributes:
      name: name as in `--target`, such as `v5e:4`.
      platform: JAX's name of the platform, `tpu` or `gpu`.
      chips: number of chips.
      available_bytes: memory per chip that programs and their arrays can use.
      bytes_per_second: largest memory bandwidth per chip.
      clock: cycles per second; `None` if the compiler does not estimate cycles.
      package: Python package that compiles for these accelerators.
      extra: name of the optional dependency, as in `pip install ddjax[EXTRA]`, that installs the package.
    """

    name: str
    platform: str
    chips: int
    available_bytes: int
    bytes_per_second: float
    clock: float | None
    package: str
    extra: str


def _v5e(chips: int) -> Target:
    return Target(f"v5e:{chips}", "tpu", chips, int(15.75 * 2**30), 819e9, 1.5e9, "libtpu", "tpu")


def _h100(chips: int) -> Target:
    description = _H100.read_text("utf-8")
    memory, bandwidth = (
        int(re.findall(rf"{name}: (\d+)", description)[0]) for name in ("device_memory_size", "memory_bandwidth")
    )
    newer = importlib.util.find_spec("jax_cuda13_plugin")
    package, extra = ("jax-cuda13-plugin", "cuda13") if newer else ("jax-cuda12-plugin", "cuda")
    return Target(f"h100:{chips}", "gpu", chips, predict_gpu_memory_limit(memory), bandwidth, None, package, extra)


def _one_of(counts: tuple[int, ...]) -> Callable[[str], int]:
    """Make a parser that accepts only the numbers of chips in `counts`."""

    def parse(text: str) -> int:
        if text not in map(str, counts):
            raise ValueError(f"must be one of {', '.join(map(str, counts))}")
        return int(text)

    return parse


TARGETS: Registry[Entry] = Registry("target")
TARGETS.add(Entry("v5e", _v5e, (Argument("CHIPS", _one_of(tuple(_SLICES))),)))
TARGETS.add(Entry("h100", _h100, (Argument("CHIPS", _one_of(_GPUS)),)))


def parse_target(spec: str) -> Target:
    """Return the accelerators that a value of `--target`, such as `v5e:4`, describes.

    Raises:
      InputError: the target is unknown, its compiler is not installed, or the compiler is not of the version that JAX
        needs.
    """
    accelerator = TARGETS.parse(spec).build()
    install = install_hint(accelerator.extra)
    if not importlib.util.find_spec(accelerator.package.replace("-", "_")):
        raise InputError(f"--target={spec} needs {accelerator.package}, which is not installed; {install}")
    for package in ("jaxlib", accelerator.package):
        needed = _required_version(package, accelerator.extra)
        installed = version(package)
        if not installed.startswith(needed):
            raise InputError(
                f"--target={spec}: JAX {version('jax')} needs {package} {needed}, but {installed} is installed; "
                f"{install}"
            )
    return accelerator


def _required_version(package: str, extra: str) -> str:
    """Return the version of `package` that `pip install jax[EXTRA]` requires, as a prefix; empty if none is stated."""
    for line in requires("jax") or ():
        requirement = re.match(rf"{package}(?:\[[^]]*\])?[^;]*?==?([\d.]+)[^;]*; extra == \"{extra}\"", line)
        if requirement:
            return requirement[1].rstrip(".")
    return ""


def compiler_environment(target: Target, folder: str) -> dict[str, str]:
    """Return the environment variables that must be set before JAX starts, so that it can compile for `target`.

    Args:
      target: accelerators for which to compile.
      folder: folder into which the GPU compiler dumps each program's sequence of kernel launches.
    """
    if target.platform == "tpu":
        return {
            "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",  # without a chip, processes cannot conflict
            "TPU_ACCELERATOR_TYPE": "v5litepod-4",  # otherwise libtpu requests it over the network
            "TPU_LOG_DIR": "disabled",
            "TPU_MIN_LOG_LEVEL": "3",
            "TPU_SKIP_MDS_QUERY": "1",
            "TPU_STDERR_LOG_LEVEL": "3",
            "TPU_WORKER_HOSTNAMES": "localhost",
            "TPU_WORKER_ID": "0",
        }
    dump = f"--xla_dump_to={folder} --xla_dump_hlo_as_text=true --xla_dump_hlo_module_re=jit_(advance|measure)"
    return {"TF_CPP_MIN_LOG_LEVEL": "3", "XLA_FLAGS": f"{read_xla_flags()} {dump}".strip()}


def compile_only_devices(target: Target) -> list[jax.Device]:
    """Return the accelerators as JAX devices that can only compile."""
    if target.platform == "tpu":
        hosts = {"chips_per_host_bounds": (1, 1, 1)} if target.chips == 1 else {}
        name = f"v5e:{_SLICES[target.chips]}"
        return list(unstable.get_topology_desc(name, platform="tpu", **hosts).devices)
    topology = f"1x1x{target.chips}"
    config = _H100.read_text("utf-8")
    return list(unstable.get_topology_desc(platform="cuda", topology=topology, target_config=config).devices)
