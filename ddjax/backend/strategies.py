"""Execution strategies: rules that choose the fastest implementation for a platform, array shapes and a mesh.

The rules for CPUs come from measurements. The rules for TPUs and GPUs are derived from the speed and the memory
bandwidth of a chip, and were checked against the programs that the compilers generate (`ddjax benchmark --target`). A
setting can override each rule, and `--autotune` chooses strategies by timing them instead.

With an idle core, large minibatches shrink a chunk only to four devices. XLA hands parts of each operation to that
core, so single devices would take 1.5 times as long.
"""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple

import jax

from ddjax.backend.accelerators import plannable_memory
from ddjax.backend.contexts import set_temporarily
from ddjax.backend.fallbacks import drop_unsupported_options
from ddjax.backend.host import available_cores


class Chip(NamedTuple):
    """Hardware characteristics that the rules assume for one kind of accelerator.

    Attributes:
      flops: floating-point operations per second in matrix multiplications at full float32 precision.
      bandwidth: bytes per second that the memory of the chip reads or writes.
      gather: cost of the mixing strategy `gather`, per neighbour (a guess). A cost of 1 is the time for one pass over
        the values of all devices in memory.
      shift: cost per neighbour of the `shift` strategy, in the same unit. On a TPU, it is 2, because a cyclically
        shifted array consists of two slices, and each slice costs a pass over the whole array.
    """

    flops: float
    bandwidth: float
    gather: float
    shift: float


CHIPS = {
    "tpu": Chip(32e12, 819e9, 4.0, 2.0),  # v5e; six passes in bfloat16
    "gpu": Chip(50e12, 3.35e12, 1.5, 1.0),  # H100
}

_ABSENT_MEMORY = {"tpu": 16.9e9, "gpu": 63.7e9}  # bytes that JAX may use on these chips, if it only compiles for them
_TILE = 8  # rows of a tile on a TPU


def choose_mixing_strategy(
    platform: str, devices: int, heard: float, message: int, shards: int, circulant: bool, itemsize: int = 4
) -> str:
    """Choose the fastest strategy for multiplying a sparse mixing matrix by the values of the devices.

    Args:
      platform: `cpu`, `gpu` or `tpu`.
      devices: number `N` of simulated devices.
      heard: mean in-degree, the number of neighbours from which a device receives values.
      message: number `P` of values that each device holds.
      shards: number of accelerators that share the work.
      circulant: whether the neighbours of every device `n` are `n + h` for one fixed set of offsets `h`, as in a ring.
      itemsize: bytes per number.

    Returns:
      `dense`, a matrix multiplication; `gather`, a sum over the links; or `shift`, a sum of shifted copies of the
      values, one per offset of a circulant graph.
    """
    if platform == "cpu":  # 1.0 to 8 times as fast on two host devices, which then exchange only a few rows
        return "shift" if circulant and shards > 1 else "gather"
    chip = CHIPS[platform]
    numbers = devices * message / shards
    one_pass = numbers * itemsize / chip.bandwidth
    seconds = {
        "dense": max(2 * devices * numbers / chip.flops, 2 * one_pass),
        "gather": (chip.gather * heard + 2) * one_pass,
    }
    if circulant:
        seconds["shift"] = (chip.shift * heard + 2) * one_pass
    return min(seconds, key=seconds.__getitem__)


def choose_convolution_strategy(platform: str) -> str:
    """Choose how to compute convolutions: `kernels` (ddjax's own) on a CPU, and `native` (XLA's) on a GPU or TPU.

    The third strategy, `products`, uses matrix multiplications. On a CPU, `native` takes 10 to 60 times as long as
    `products`. On a GPU, `native` uses cuDNN, as PyTorch does; `products` would move twice as many bytes, and be
    memory-bound. On a TPU, `products` takes twice as long as `native`. With 16 or 32 channels, both strategies use at
    most a quarter of the TPU's matrix unit.
    """
    return "kernels" if platform == "cpu" else "native"


def choose_micro_batch(platform: str, convolutional: bool) -> int:
    """Choose the micro-batch size, the number of examples that a model processes at a time; 0 means the whole batch.

    A convolutional model on a CPU gets 8, a size found by measurement: the image patches that convolutions copy then
    stay in cache. Pass `convolutional=False` if the model uses ddjax's CPU kernels, which copy no patches.
    """
    return 8 if convolutional and platform == "cpu" else 0


# Bytes of parameters of the devices in a chunk on a CPU, as measured with caches of 512 kB per core. A smaller chunk
# stays in cache, and a larger one launches fewer operations. Devices that distill get smaller chunks, because their
# activations on reference examples take most of the cache.
_CHUNK_BYTES = 2**19
_DISTILLING_BYTES = 2**17
# Bytes of the private minibatches of a chunk, fitted to linear models and small MLPs with caches of 1 MB per core.
_MINIBATCH_BYTES = 110_000
# Bytes of parameters from which a GPU trains one convolutional model at a time (a guess): `resnet14` has more, and
# `cnn` has fewer. Several devices at a time make grouped convolutions, for which cuDNN is less optimized, but which
# spare a small model many short launches.
_LARGE_CNN_BYTES = 600_000


def choose_device_chunk(platform: str, convolutional: bool, parameter_bytes: int, distills: bool = False) -> int | None:
    """Choose the chunk size: how many simulated devices one accelerator processes at a time, in vectorized form.

    `None` means as many as fit in memory (see `chunk_size_that_fits`).
    """
    if platform != "cpu":
        return 1 if platform == "gpu" and convolutional and parameter_bytes >= _LARGE_CNN_BYTES else None
    size = _DISTILLING_BYTES if distills else _CHUNK_BYTES
    # A power of two often divides the number of devices; a remainder needs a separately compiled program.
    return 1 if convolutional else 2 ** max(1, round(math.log2(size / parameter_bytes)))


def limit_training_chunk(minibatch_bytes: int, shards: int) -> int:
    """Return the largest chunk that a CPU with this number of `shards` should train, given one minibatch's bytes."""
    fitting = 2 ** int(math.log2(max(1, _MINIBATCH_BYTES / minibatch_bytes)))
    # XLA hands parts of an operation to idle cores, which pays off only with several devices.
    if fitting == 1 and shards >= available_cores():
        return 1
    return max(4, fitting)


def estimate_sequential_saving(steps: list[float], chunk: int, parameters: int, batch_size: int) -> float:
    """Estimate the microseconds that a CPU saves if devices with these numbers of `steps` train one at a time.

    Under `vmap`, each device computes as many steps as the largest one of its chunk. Alone, it pays about 6 µs per step
    for launching operations. The constants are fitted to linear models and MLPs.
    """
    chunks = [steps[start : start + chunk] for start in range(0, len(steps), chunk)]
    wasted_steps = sum(len(part) * max(part) for part in chunks) - sum(steps)
    step_time = 2.5 + parameters * (batch_size + 16) / 4000
    return wasted_steps * step_time - 6 * (sum(steps) - sum(map(max, chunks)))


def choose_sender_block(platform: str, message_bytes: int) -> int:
    """Choose how many devices on one level of a tree compress their messages at a time.

    A level may have only one device, and a CPU would pay for all the padding. An accelerator takes as many bytes as it
    reads during the launch of a kernel (a guess). JAX can differentiate only the fixed number of single steps.
    """
    if platform == "cpu" or is_tracing_for("differentiation"):
        return 1
    return min(256, max(2, 2**24 // message_bytes))


def choose_evaluation_chunk(platform: str, parameter_bytes: int) -> int:
    """Choose how many models one accelerator evaluates at a time; their parameters are copied for that purpose.

    The limits for a CPU are measured. On a GPU or TPU, 256 linear models on a test set make a large matrix
    multiplication.
    """
    if platform != "cpu":
        return chunk_size_that_fits(platform, 256, 4 * parameter_bytes)
    return min(64, max(1, _CHUNK_BYTES // parameter_bytes))


def chunk_size_that_fits(platform: str, count: int, bytes_each: float) -> int:
    """Choose a chunk size for processing `count` devices or examples that need `bytes_each` bytes each.

    A chunk takes at most an eighth of the free memory, which leaves room for the training state and the messages
    between devices. This memory limit is rounded down to a power of two, so that small changes of the free memory
    seldom change the compiled program.
    """
    free = plannable_memory()
    limit = 2 ** int(math.log2(max(_ABSENT_MEMORY[platform] if free is None else free, 8) / 8))
    fitting = max(1, int(limit // max(bytes_each, 1)))
    if fitting >= count:
        return count
    return fitting // _TILE * _TILE or fitting


_PURPOSES: ContextVar[tuple[str, ...]] = ContextVar("purposes", default=())


@contextmanager
def tracing_for(purpose: Literal["evaluation", "differentiation"]) -> Iterator[None]:
    """Say what the code that is traced in this `with` block is for, so that it can choose a suitable strategy."""
    with set_temporarily(_PURPOSES, (*_PURPOSES.get(), purpose)):
        yield


def is_tracing_for(purpose: Literal["evaluation", "differentiation"]) -> bool:
    """Return whether an enclosing `tracing_for` has this purpose."""
    return purpose in _PURPOSES.get()


_FEW_DEVICES = 32  # up to this number, XLA's default analysis of copies is kept
_LONG_PROGRAM = 3000  # a program with more primitive operations counts as long
# Operations that go into CUDA graphs: those that XLA puts there by default, plus loops and conditionals.
_GRAPHED = "FUSION,CUBLAS,CUBLASLT,CUDNN,CUSTOM_CALL,COLLECTIVES,DYNAMIC_SLICE_FUSION,CONDITIONAL,WHILE"
_LOOP_IN_GRAPH: ContextVar[bool] = ContextVar("cuda_graph", default=False)


def loop_in_cuda_graph(enabled: bool) -> AbstractContextManager[None]:
    """Set whether GPU simulations created in this `with` block capture their loop over rounds in one CUDA graph."""
    return set_temporarily(_LOOP_IN_GRAPH, enabled)


def loop_compiler_options(platform: str, operations: int, devices: int = 1) -> dict[str, Any]:
    """Return compiler options for the loop over rounds, given the number of primitive operations in one round.

    On a CPU, a program with many operations is compiled at LLVM's optimization level 1. It then compiles faster and
    runs no slower, because most of its time goes into matrix multiplications. With many `devices`, XLA is also told to
    search more thoroughly for needless copies. Otherwise, each chunk of devices copies the optimizer states of all
    devices, and the time of a round grows with the square of their number.

    On a GPU, XLA's defaults apply, so the host waits for the loop condition in each round. `loop_in_cuda_graph` avoids
    this wait, but loops in CUDA graphs have crashed processes (openxla/xla 35760 and 46952).
    """
    if platform == "cpu":
        level = one_shot_compiler_options(platform) if operations > _LONG_PROGRAM else {}
        copies = {"xla_cpu_copy_insertion_use_region_analysis": True} if devices > _FEW_DEVICES else {}
        return level | drop_unsupported_options(copies)
    if platform != "gpu" or not _LOOP_IN_GRAPH.get():
        return {}
    return drop_unsupported_options({"xla_gpu_enable_command_buffer": _GRAPHED, "xla_gpu_graph_min_graph_size": "1"})


_ONE_CORE: ContextVar[bool] = ContextVar("one_core", default=False)


def keep_kernels_on_one_core() -> AbstractContextManager[None]:
    """Make programs that are compiled inside this `with` block leave the other cores to other runs."""
    return set_temporarily(_ONE_CORE, True)


def count_kernel_threads() -> int:
    """Return the number of threads that one of ddjax's CPU kernels may use."""
    return 1 if _ONE_CORE.get() else available_cores()


def sharded_compiler_options(platform: str, local_shards: int) -> dict[str, Any]:
    """Return options that keep XLA from dividing operations among threads, if each core has a shard or a run already.

    Handing small operations to busy cores makes the rounds of small models up to a third slower.
    """
    busy_cores = jax.local_device_count() if _ONE_CORE.get() else local_shards
    if platform != "cpu" or busy_cores < max(2, available_cores()):
        return {}
    return drop_unsupported_options({"xla_disable_hlo_passes": "cpu-parallel-task-assigner"})


def one_shot_compiler_options(platform: str, level: int = 1) -> dict[str, str]:
    """Return compiler options for JAX programs that run only once, such as the random initialization.

    At LLVM's optimization level 1, such a program compiles on a CPU in a fraction of the time, and the initial state is
    bitwise identical. Level 0 saves another third of that time, but suits only programs that compute little.
    """
    is_lower = jax.config.values.get("jax_disable_most_optimizations")  # the user has chosen level 0
    options = {"xla_backend_optimization_level": str(level)} if platform == "cpu" and not is_lower else {}
    return drop_unsupported_options(options)


def evaluation_compiler_options(platform: str, operations: int) -> dict[str, Any]:
    """Return compiler options for an evaluation, given the number of primitive operations in a round.

    An evaluation already adds its numbers in blocks, so a CPU need not compile each sum as a tree of several kernels.
    """
    if platform != "cpu" or operations > _LONG_PROGRAM:
        return {}
    return drop_unsupported_options({"xla_disable_hlo_passes": "tree_reduction_rewriter"})


def matmul_precision(platform: str, precision: str) -> str:
    """Return JAX's name for the precision of matrix multiplications.

    On a GPU, `tf32` and `bfloat16` map to exact algorithms, such as "TF32_TF32_F32", because JAX's general names are
    unreliable there: "tensorfloat32" means float32 in some kernels, and "bfloat16" means TF32. A TPU multiplies in
    bfloat16 passes: one for `bfloat16`, three for `tf32`, and six for `float32`.

    Args:
      platform: `cpu`, `gpu` or `tpu`.
      precision: `float32`, `tf32`, `bfloat16` or `float64`.
    """
    named = {"tf32": "TF32_TF32_F32", "bfloat16": "BF16_BF16_F32"} if platform == "gpu" else {}
    return named.get(precision) or {"tf32": "tensorfloat32", "bfloat16": "bfloat16"}.get(precision, "highest")
