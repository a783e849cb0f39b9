"""The execution plan of a run: how it uses its hardware, given the thresholds in `hardware.py` and the run's shapes.

Traced code reads `current_plan()`. A plan holds everything on which its decisions depend, so a run that resumes with
its stored plan compiles the same programs again, however much memory is free then.
"""

import contextlib
import dataclasses
import math
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh

from ddjax.backend.accelerators import accelerator_memory_limit, current_accelerator, obtainable_accelerator_memory
from ddjax.backend.footprint import unpadded_bytes
from ddjax.backend.hardware import HARDWARE, Hardware, Options, find_hardware
from ddjax.backend.host import available_cores, read_xla_flags
from ddjax.backend.purposes import is_tracing_for

_FEW_DEVICES = 32  # up to this number, XLA's default analysis of copies is kept
_LONG_PROGRAM = 3000  # a round with more primitive operations counts as long
_SLOW_ROUND = 1e-3  # seconds at the nominal speed (a guess)
_CHUNKS_IN_MEMORY = 8  # a chunk leaves the rest of the memory to the state and the messages
_TILE = 8  # a chunk that the memory limits is a multiple of this
_OVERHEAD = 0.1  # fraction of an accelerator's memory that its driver and libraries may hold
_WIDEST_CACHED_BATCH = 64
# XLA's default operations, with loops and convolutions; a single other operation keeps all its loops out of the graph.
_GRAPHED = (
    "FUSION,CUBLAS,CUBLASLT,CUDNN,CUSTOM_CALL,DYNAMIC_SLICE_FUSION,CONDITIONAL,COLLECTIVES_KERNEL,WHILE,CONVOLUTION"
)
_CUDA_GRAPH = {"xla_gpu_enable_command_buffer": _GRAPHED, "xla_gpu_graph_min_graph_size": "1"}
UNDERESTIMATE = 2.5  # compilers have planned up to 2.3 times the peak memory that is estimated from shapes


class RoundShapes(NamedTuple):
    """What a plan needs to know about a traced round.

    Attributes:
      operations: number of primitive operations in the round.
      devices: number of simulated devices.
      has_idle_cores: whether some cores of the host have neither a shard nor another run to compute.
      flops: floating-point operations of the round's matrix multiplications.
      state_bytes: bytes of the algorithm's state.
    """

    operations: int = 0
    devices: int = 1
    has_idle_cores: bool = True
    flops: float = 0.0
    state_bytes: int = 0


@dataclasses.dataclass(frozen=True)
class ExecutionPlan:
    """How a run uses its hardware; `make_plan` makes one.

    Chunks and mixing strategies are methods, because one round may train, evaluate and mix arrays of many shapes.

    Attributes:
      hardware: the thresholds.
      memory: bytes of one accelerator on which the run counts; 0 if only the cache limits its blocks.
      block: number of rounds in a loop of fixed length.
      period: the same, if the run pauses only after whole blocks; otherwise 0.
      loop_options: compiler options for the loop over rounds.
      evaluation_options: compiler options for the evaluation.
      once_options: compiler options for a program that runs once, such as the initialization.
      trivial_options: compiler options for a program that runs once and computes little.
    """

    hardware: Hardware
    memory: int
    block: int
    period: int
    loop_options: Options
    evaluation_options: Options
    once_options: Options
    trivial_options: Options

    def choose_period(self, rounds: int, eval_every: int) -> int:
        """Choose a length of blocks that divides all intervals between evaluations; 0 if they need a second loop."""
        longest = max(1, min(self.hardware.block, eval_every, rounds))
        lengths = range((longest + 1) // 2, longest + 1)
        divisors = [length for length in lengths if math.gcd(rounds, eval_every) % length == 0]
        return max(divisors, default=0 if longest == self.hardware.block else 1)

    def choose_loops(self, rounds: int = 0) -> tuple[int, ...]:
        """Choose the lengths of the blocks in which so many rounds run, one after another; see `simulation.loop`."""
        if self.block == 1 or (self.period and rounds % self.period):
            return (1,)
        return (self.block,) if self.period else (self.block, 1)

    def choose_device_chunk(self, convolutional: bool, parameter_bytes: int, distills: bool = False) -> int | None:
        """Choose how many devices an accelerator processes at a time; `None` leaves that to `fit_into_memory`."""
        hardware = self.hardware
        if convolutional and hardware.large_cnn_bytes is not None and parameter_bytes >= hardware.large_cnn_bytes:
            return 1
        size = hardware.distilling_chunk_bytes if distills else hardware.chunk_bytes
        if size is None:
            return None
        # A power of two often divides the number of devices; a remainder needs a separately compiled program.
        return 2 ** max(1, round(math.log2(size / parameter_bytes)))

    def limit_training_chunk(self, chunk: int, minibatch_bytes: int, shards: int) -> int:
        """Shrink a chunk until its private minibatches, of `minibatch_bytes` each, stay in cache."""
        if self.hardware.minibatch_bytes is None:
            return chunk
        fitting = 2 ** int(math.log2(max(1, self.hardware.minibatch_bytes / minibatch_bytes)))
        # XLA hands parts of an operation to idle cores, with which single devices take 1.5 times as long as four.
        if fitting == 1 and shards >= available_cores():
            return 1
        return min(chunk, max(4, fitting))

    def choose_evaluation_chunk(self, parameter_bytes: int) -> int:
        """Choose how many models an accelerator evaluates at a time; their parameters are copied for that purpose."""
        hardware = self.hardware
        if hardware.chunk_bytes is None:
            return self.fit_into_memory(hardware.evaluated_models, 4 * parameter_bytes)
        return min(hardware.evaluated_models, max(1, hardware.chunk_bytes // parameter_bytes))

    def fit_into_memory(self, count: int, bytes_each: float) -> int:
        """Choose how many of `count` devices or examples, which need `bytes_each` bytes each, to process at a time."""
        limit = 2 ** int(math.log2(max(self.memory / _CHUNKS_IN_MEMORY, 1)))
        fitting = max(1, int(limit // max(bytes_each, 1)))
        if fitting >= count:
            return count
        return fitting // _TILE * _TILE or fitting

    def count_bytes(self, shape: Any) -> int:
        """Count the bytes that an array occupies, with the padding of its last two axes to whole tiles.

        If padding would more than double the size of an array, the compiler puts other axes last.
        """
        if len(shape.shape) < 2:
            return unpadded_bytes(shape)
        *leading, rows, columns = shape.shape
        height, width = self.hardware.tile
        values = math.prod(leading) * (rows + -rows % height) * (columns + -columns % width)
        return min(values * shape.dtype.itemsize, 2 * unpadded_bytes(shape))

    def choose_mixing_strategy(self, devices: int, degree: float, shards: int, circulant: bool, itemsize: int) -> str:
        """Choose how to multiply a sparse mixing matrix by the values of the devices.

        Args:
          devices: number `N` of simulated devices.
          degree: mean number of neighbours from which a device receives values.
          shards: number of accelerators that share the work.
          circulant: whether the neighbours of every device `n` are `n + h` for one set of offsets `h`, as in a ring.
          itemsize: bytes per number.

        Returns:
          `dense`, a matrix multiplication; `gather`, a sum over the links; or `shift`, a sum of shifted copies of the
          values, one per offset of a circulant graph.
        """
        hardware = self.hardware
        if hardware.mixing_costs is None:  # shifts are 1.0 to 8 times as fast on two cores, which exchange few rows
            return "shift" if circulant and shards > 1 else "gather"
        gather, shift = hardware.mixing_costs
        one_pass = itemsize / hardware.bandwidth
        passes = {"dense": max(2 * devices / hardware.flops / one_pass, 2), "gather": gather * degree + 2}
        if circulant:
            passes["shift"] = shift * degree + 2
        return min(passes, key=passes.__getitem__)

    def choose_sender_block(self, message_bytes: int) -> int:
        """Choose how many devices on one level of a tree compress their messages at a time."""
        # JAX can differentiate only the fixed number of single steps.
        if not self.hardware.sender_bytes or is_tracing_for("differentiation"):
            return 1
        return min(256, max(2, self.hardware.sender_bytes // message_bytes))

    def choose_batch_width(self, rounds: int, parameters: int, round_bytes: int, peak_bytes: int) -> int:
        """Choose the largest number of runs that are trained together, in one program.

        Args:
          rounds: sum of the rounds of all runs that share the program.
          parameters: number of parameters of the largest model.
          round_bytes: bytes of one run's state and of the arrays that its round creates.
          peak_bytes: the same, with the run's data.
        """
        hardware = self.hardware
        if rounds < hardware.batch_rounds or parameters > (hardware.batch_parameters or math.inf):
            return 1
        if hardware.batch_bytes is not None:
            return max(1, min(_WIDEST_CACHED_BATCH, hardware.batch_bytes // round_bytes))
        beside_evaluation = self.memory * (1 - 1 / _CHUNKS_IN_MEMORY)
        return max(1, int(beside_evaluation / (UNDERESTIMATE * peak_bytes)))


def make_plan(hardware: Hardware, memory: int, period: int = 0, shapes: RoundShapes | None = None) -> ExecutionPlan:
    """Make the plan of a run.

    Args:
      hardware: the thresholds.
      memory: the result of `find_plannable_memory`.
      period: the result of `ExecutionPlan.choose_period`; 0 if the run may pause after any round.
      shapes: `None` until the round is traced. They decide nothing that traced code reads.
    """
    shapes = shapes or RoundShapes()
    options = hardware.options
    is_long = shapes.operations > _LONG_PROGRAM
    seconds = max(shapes.flops / hardware.flops, shapes.state_bytes / hardware.bandwidth)
    # A slow round hides the wait for the host, and a block of such rounds would delay an interruption.
    block = 1 if is_long or seconds > _SLOW_ROUND else period or hardware.block
    loop = dict(options.loop)
    if is_long:
        loop |= options.long_loop
    if shapes.devices > _FEW_DEVICES:
        loop |= options.many_devices
    if not shapes.has_idle_cores:
        loop |= options.busy_cores
    return ExecutionPlan(
        hardware,
        memory,
        block=block,
        period=1 if block == 1 else period,
        loop_options=_defer_to_user(loop),
        evaluation_options=_defer_to_user({} if is_long else options.evaluation),
        once_options=_defer_to_user(options.once),
        trivial_options=_defer_to_user({**options.evaluation, **options.trivial}),
    )


def make_gpu_plan(memory: int) -> ExecutionPlan:
    """Make the plan for a GPU with so many bytes, which this machine need not have."""
    return make_plan(HARDWARE["gpu"], memory)


def add_cuda_graph(plan: ExecutionPlan) -> ExecutionPlan:
    """Return a plan whose loop over rounds runs as one CUDA graph, which has crashed XLA (issues 35760 and 46952)."""
    options = plan.hardware.options._replace(loop={**plan.hardware.options.loop, **_CUDA_GRAPH})
    return make_plan(dataclasses.replace(plan.hardware, block=1, options=options), plan.memory)


def _defer_to_user(options: Options) -> Options:
    """Leave out the options that the user has set, in `XLA_FLAGS` or by turning off JAX's optimizations."""
    flags = read_xla_flags()
    if jax.config.values.get("jax_disable_most_optimizations"):
        flags += " --xla_backend_optimization_level=0"
    return {name: value for name, value in options.items() if f"--{name}=" not in flags}


def find_plannable_memory(hardware: Hardware) -> int:
    """Return the bytes on which a new run may count: the accelerator's memory, halved while others occupy too much.

    What the process itself holds does not count as occupied, so the result is the same for all runs on an idle GPU.
    The processes of one run must compile the same programs, so they ignore what others occupy.
    """
    if not hardware.memory:
        return 0
    accelerator = current_accelerator()
    memory = accelerator_memory_limit(accelerator)
    if not memory or jax.process_count() > 1:
        return memory or hardware.memory
    obtainable = obtainable_accelerator_memory(accelerator)
    while (1 - _OVERHEAD) * memory > obtainable:
        memory //= 2
    return max(memory, 1)


_PLAN: ContextVar[ExecutionPlan | None] = ContextVar("plan", default=None)


def follow_plan(plan: ExecutionPlan) -> contextlib.AbstractContextManager[object]:
    """Let the code that is built or traced inside the `with` block read this plan."""
    return _PLAN.set(plan)


def current_plan(mesh: Mesh | None = None) -> ExecutionPlan:
    """Return the plan of the enclosing `follow_plan`, or else a new one for `mesh`, or for the current mesh."""
    if plan := _PLAN.get():
        return plan
    hardware = find_hardware(mesh)
    return make_plan(hardware, find_plannable_memory(hardware))


def store_plan(plan: ExecutionPlan) -> dict[str, Any]:
    """Return a plan as JSON, from which `restore_plan` makes it again."""
    fields = [field.name for field in dataclasses.fields(Hardware) if field.compare]
    return {
        "memory": plan.memory,
        "block": plan.block,
        "compiler_options": dict(plan.loop_options),
        "thresholds": {name: getattr(plan.hardware, name) for name in fields},
    }


def restore_plan(stored: Mapping[str, Any]) -> ExecutionPlan:
    """Make the plan that `store_plan` has stored on equal hardware; the compiler's options follow the installed XLA."""
    hardware = find_hardware()
    thresholds = {name: value for name, value in stored["thresholds"].items() if name in hardware.sources}
    thresholds |= {name: tuple(value) for name, value in thresholds.items() if isinstance(value, list)}
    return make_plan(dataclasses.replace(hardware, **thresholds), stored["memory"])
