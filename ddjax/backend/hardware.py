"""The thresholds of each kind of hardware, from which `plan.make_plan` decides how a run is executed.

Every value says how it was measured, or that it is a guess. A row only chooses among implementations that give the
same results up to rounding, so any row also runs on a CPU. What a machine can do at all is in `accelerators.py`.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any, NamedTuple

from jax.sharding import Mesh

from ddjax.backend.accelerators import find_platform

type Options = Mapping[str, Any]
_NONE: Options = {}


class CompilerOptions(NamedTuple):
    """Options of XLA, by the kind of program that gets them.

    Attributes:
      loop: for every loop over rounds.
      long_loop: further options if a round has many operations.
      many_devices: further options if a round has many devices.
      busy_cores: further options if each core of the host has a shard or a run of its own.
      evaluation: for an evaluation of models with few operations.
      once: for a program that runs only once, such as the initialization.
      trivial: for a program that runs once and computes little.
    """

    loop: Options = _NONE
    long_loop: Options = _NONE
    many_devices: Options = _NONE
    busy_cores: Options = _NONE
    evaluation: Options = _NONE
    once: Options = _NONE
    trivial: Options = _NONE


@dataclasses.dataclass(frozen=True)
class Hardware:
    """Thresholds of one kind of hardware. `None` means that only the memory sets a limit.

    Attributes:
      name: `cpu`, `gpu` or `tpu`.
      flops: floating-point operations per second of a matrix multiplication in float32.
      bandwidth: bytes per second at which a round reads or writes its state.
      memory: bytes of a chip that is only compiled for; 0 if the cache limits all blocks instead of the memory.
      tile: rows and columns to which the last two axes of an array are padded.
      has_kernels: whether to use ddjax's C++ kernels for convolutions, pooling, sparse inputs and random numbers.
      is_cache_bound: whether to transpose, gather and exchange arrays in an order that keeps them in a core's cache.
      has_cheap_loops: whether a loop of unknown length costs no more than a fixed one, so that it may skip work.
      block: largest number of rounds in a loop of fixed length; see `simulation.loop`.
      convolution: the strategy for convolutions, a key of `models.CONVOLUTIONS`.
      micro_batch: examples that a model with plain convolutions processes at a time; 0 for the whole minibatch.
      large_cnn_bytes: bytes of parameters from which convolutional models train one at a time; `None` for never.
      chunk_bytes: bytes of the parameters of the devices that train, or are evaluated, at a time.
      distilling_chunk_bytes: the same for devices that train on reference examples too.
      minibatch_bytes: bytes of the private minibatches of the devices that train at a time.
      evaluated_models: largest number of models that are evaluated at a time.
      evaluated_decisions: soft decisions (examples times devices) that are evaluated at a time.
      mixing_costs: time per neighbour of the strategies `gather` and `shift`, in passes over the messages; `None` if
        a sparse matrix is never multiplied as a dense one.
      sender_bytes: bytes of the messages that one level of a tree compresses at a time; 0 for one message.
      inbox_values: values of the inboxes that a robust aggregation rule gets at a time.
      top_k_limit: `k` from which Top-k searches its threshold bit by bit, instead of calling XLA's `top_k`.
      sorts_medians: whether medians of many values are found by sorting, instead of by bisection.
      pixel_values: number of the training set's pixel values from which images stay bytes in memory.
      batch_bytes: bytes that the rounds of a batch of runs may work on.
      batch_parameters: parameters of the largest model whose runs form batches.
      batch_rounds: rounds of all runs of a program from which they form batches.
      trials: number of a study's trials that are trained at a time.
      trial_parameters: parameters of all devices above which a study trains one trial at a time.
      options: the options of the compiler.
      sources: name of a threshold → how it was measured, or that it is a guess.
    """

    name: str
    flops: float
    bandwidth: float
    memory: int
    tile: tuple[int, int]
    has_kernels: bool
    is_cache_bound: bool
    has_cheap_loops: bool
    block: int
    convolution: str
    micro_batch: int
    large_cnn_bytes: int | None
    chunk_bytes: int | None
    distilling_chunk_bytes: int | None
    minibatch_bytes: int | None
    evaluated_models: int
    evaluated_decisions: int | None
    mixing_costs: tuple[float, float] | None
    sender_bytes: int
    inbox_values: int
    top_k_limit: int
    sorts_medians: bool
    pixel_values: int
    batch_bytes: int | None
    batch_parameters: int | None
    batch_rounds: int
    trials: int
    trial_parameters: int | None
    options: CompilerOptions = dataclasses.field(compare=False)
    sources: Mapping[str, str] = dataclasses.field(compare=False, repr=False)


def _make_row(name: str, **thresholds: tuple[Any, str]) -> Hardware:
    values = {field: value for field, (value, _) in thresholds.items()}
    sources = {field: source for field, (_, source) in thresholds.items()}
    return Hardware(name, **values, sources=sources)


_CPU_OPTIONS = CompilerOptions(
    # Such a program compiles faster and runs no slower, because its time goes into matrix multiplications.
    long_loop={"xla_backend_optimization_level": "1"},
    # Otherwise, each chunk copies the optimizer states of all devices, which takes quadratic time.
    many_devices={"xla_cpu_copy_insertion_use_region_analysis": True},
    # Handing small operations to busy cores makes the rounds of small models up to a third slower.
    busy_cores={"xla_disable_hlo_passes": "cpu-parallel-task-assigner"},
    # An evaluation already adds its numbers in blocks, so its sums need no trees of several kernels.
    evaluation={"xla_disable_hlo_passes": "tree_reduction_rewriter"},
    once={"xla_backend_optimization_level": "1"},  # the initial state is bitwise that of level 2
    trivial={"xla_backend_optimization_level": "0"},
)
_CPU = _make_row(
    "cpu",
    flops=(5e10, "guess: one core with AVX2"),
    bandwidth=(1e9, "guess: sweeps scale it by the times that they measure"),
    memory=(0, "guess: blocks that fit into the cache also fit into memory"),
    tile=((1, 1), "compiled: XLA pads nothing"),
    has_kernels=(True, "timed: rounds of CNNs, with and without the kernels"),
    is_cache_bound=(True, "timed: rounds of distillation with linear models and MLPs"),
    has_cheap_loops=(True, "timed: rounds with sampled clients and with unequal epochs"),
    block=(1, "timed: blocks of 50 rounds of 8 linear models are no faster"),
    convolution=("kernels", "timed: `native` takes 10 to 60 times as long as `products`, the fallback"),
    micro_batch=(8, "timed: the patches that `products` copies then stay in cache"),
    large_cnn_bytes=(0, "timed: rounds of CNNs"),
    chunk_bytes=(2**19, "timed: linear models and MLPs, with caches of 512 kB per core"),
    distilling_chunk_bytes=(2**17, "timed: the same, where activations on reference examples take most of the cache"),
    minibatch_bytes=(110_000, "timed: linear models and small MLPs, with caches of 1 MB per core"),
    evaluated_models=(64, "timed: evaluations of linear models"),
    evaluated_decisions=(32_768, "timed: this many fit into the cache"),
    mixing_costs=(None, "timed: sparse sums are faster if at most an eighth of the matrix is nonzero"),
    sender_bytes=(0, "timed: a level may have one device, and a CPU pays for all padding"),
    inbox_values=(2**16, "timed: the inboxes then stay in cache"),
    top_k_limit=(1000, "timed: XLA's `top_k` slows down with k"),
    sorts_medians=(False, "timed: XLA sorts slowly on a CPU"),
    pixel_values=(2**21, "timed: fetching a minibatch of floats then takes longer than scaling one of bytes"),
    batch_bytes=(2**23, "timed: sweeps of small models, whose rounds then stay in cache"),
    batch_parameters=(2000, "timed: larger models gain nothing from a batch"),
    batch_rounds=(1000, "timed: a shorter batch saves less time than it takes to compile"),
    trials=(4, "timed: more are no faster, and the slowest keeps all others running"),
    trial_parameters=(2**19, "timed: searches of convergence studies"),
    options=(_CPU_OPTIONS, "timed: compilations and rounds; see the comment of each option"),
)
_GPU = _make_row(
    "gpu",
    flops=(50e12, "guess: three quarters of an H100's specification"),
    bandwidth=(3.35e12, "guess: an H100's specification"),
    memory=(80 * 10**9, "guess: an H100's specification"),
    tile=((1, 1), "compiled: XLA pads nothing"),
    has_kernels=(False, "compiled: the kernels exist only for CPUs"),
    is_cache_bound=(False, "guess: large operations use a GPU best"),
    has_cheap_loops=(False, "guess: the host reads the condition of such a loop in each iteration"),
    block=(10, "guess: it divides the usual intervals between evaluations"),
    convolution=("native", "guess: `products` would move twice as many bytes as cuDNN"),
    micro_batch=(0, "guess: large operations use a GPU best"),
    large_cnn_bytes=(600_000, "guess: several models make grouped convolutions, for which cuDNN is less optimized"),
    chunk_bytes=(None, "guess: large operations use a GPU best"),
    distilling_chunk_bytes=(None, "guess: large operations use a GPU best"),
    minibatch_bytes=(None, "guess: large operations use a GPU best"),
    evaluated_models=(256, "guess: so many linear models make a large matrix multiplication"),
    evaluated_decisions=(None, "guess: large operations use a GPU best"),
    mixing_costs=((1.5, 1.0), "guess"),
    sender_bytes=(2**24, "guess: what a GPU reads during the launch of a kernel"),
    inbox_values=(2**26, "guess"),
    top_k_limit=(0, "guess: XLA's `top_k` sorts the whole array"),
    sorts_medians=(True, "guess"),
    pixel_values=(2**28, "guess: they take 1 GB in float32"),
    batch_bytes=(None, "guess: large operations use a GPU best"),
    batch_parameters=(None, "guess: large operations use a GPU best"),
    batch_rounds=(1, "guess: a batch needs no more programs than a single run"),
    trials=(16, "guess: the first grid of a search"),
    trial_parameters=(None, "guess: large operations use a GPU best"),
    options=(CompilerOptions(), "guess: XLA's defaults"),
)
_AS_GPU = "guess: as on a GPU"
_TPU = _make_row(
    "tpu",
    flops=(32e12, "compiled: the cycles that the compiler estimates for a v5e, with six passes in bfloat16"),
    bandwidth=(819e9, "guess: a v5e's specification"),
    memory=(16_900_000_000, "compiled: what the compiler accepts for a v5e"),
    tile=((8, 128), "compiled: the layouts for a v5e"),
    has_kernels=(False, "compiled: the kernels exist only for CPUs"),
    is_cache_bound=(False, _AS_GPU),
    has_cheap_loops=(False, _AS_GPU),
    block=(1, "guess: a TPU computes the condition of a loop itself"),
    convolution=("native", "compiled: `products` takes twice as many estimated cycles"),
    micro_batch=(0, _AS_GPU),
    large_cnn_bytes=(None, "guess"),
    chunk_bytes=(None, _AS_GPU),
    distilling_chunk_bytes=(None, _AS_GPU),
    minibatch_bytes=(None, _AS_GPU),
    evaluated_models=(256, _AS_GPU),
    evaluated_decisions=(None, _AS_GPU),
    mixing_costs=((4.0, 2.0), "guess: a circular shift consists of two slices, each of which costs a pass"),
    sender_bytes=(2**24, _AS_GPU),
    inbox_values=(2**26, _AS_GPU),
    top_k_limit=(0, _AS_GPU),
    sorts_medians=(True, _AS_GPU),
    pixel_values=(2**28, _AS_GPU),
    batch_bytes=(None, _AS_GPU),
    batch_parameters=(None, _AS_GPU),
    batch_rounds=(1, _AS_GPU),
    trials=(16, _AS_GPU),
    trial_parameters=(None, _AS_GPU),
    options=(CompilerOptions(), "guess: XLA's defaults"),
)
HARDWARE = {row.name: row for row in (_CPU, _GPU, _TPU)}


def find_hardware(mesh: Mesh | None = None) -> Hardware:
    """Return the thresholds for `mesh`, or by default for the mesh set with `jax.set_mesh`, or JAX's backend."""
    return HARDWARE[find_platform(mesh)]
