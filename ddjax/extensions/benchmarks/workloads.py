"""Workloads of `ddjax benchmark`: algorithms on random data, and the FLOPs and memory traffic that a round needs."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddjax.algorithms.distillation import distillation
from ddjax.algorithms.dsgd import dsgd
from ddjax.algorithms.fedavg import fedavg
from ddjax.algorithms.local import local
from ddjax.backend.footprint import matmul_flops
from ddjax.learning import Group, Population, choose_chunk_size, supervised_learner
from ddjax.learning.micro_batches import accumulate_gradients
from ddjax.learning.wrappers import with_gradient, with_update
from ddjax.mixing.average import weighted_average
from ddjax.models import MODELS, build_model, micro_batch_for, parse_models
from ddjax.networks import Topology, as_network, build_topology
from ddjax.registry import partition_spec
from ddjax.runs.descriptions import execution_strategies
from ddjax.simulation import Simulation
from ddjax.simulation.batch import Batch
from ddjax.simulation.simulation import vary_hyperparameters
from ddjax.types import Algorithm, Device, DevicesState, Info, Learner, Problem, StepInfo, Traffic

WORK = ("local_sgd", "distillation", "dsgd", "fedavg", "evaluation")
CLASSES, PRIVATE_EXAMPLES, REFERENCE_SIZE = 10, 100, 2000
LEARNING_RATE, DISTILLATION_WEIGHT, CONSENSUS_STEP_SIZE = 0.01, 1.0, 0.05


def is_included(model: str) -> bool:
    """Return whether a model was registered by the user, for example through `--include`, and is not built in."""
    return any(entry.name == model for entry in MODELS.additions())


class Case(NamedTuple):
    """One workload of a benchmark, which becomes one row of its table.

    Fields that the workload does not use are `None`. If a field that selects an execution strategy, such as
    `micro_batch`, is 0 or empty, ddjax chooses the strategy.
    """

    work: str
    models: str
    devices: int
    batch_size: int
    topology: str | None
    reference_batch_size: int | None
    device_chunk: int = 0
    micro_batch: int = 0
    convolution: str = ""
    mixing_product: str = ""
    precision: str = "float32"
    examples_per_device: int = PRIVATE_EXAMPLES
    test_examples: int | None = None
    runs_at_once: int | None = None

    @property
    def groups(self) -> list[tuple[str, int]]:
        """Pairs of a model's name and the number of devices that have this model."""
        return parse_models(self.models, self.devices)

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Shape of one example: as in CIFAR-10 if a device has `resnet14` or a user's model, otherwise as in MNIST."""
        names = [partition_spec(part)[0] for part in self.models.split("+")]
        return (32, 32, 3) if "resnet14" in names or any(map(is_included, names)) else (28, 28)

    @property
    def examples(self) -> int:
        """Number of examples that a device uses per round or evaluation; a `fedavg` round uses all its examples."""
        if self.work == "evaluation":
            return (self.test_examples or 0) + REFERENCE_SIZE
        return self.examples_per_device if self.work == "fedavg" else self.batch_size + (self.reference_batch_size or 0)

    def network(self) -> Topology:
        """Build the graph over which messages are mixed; a ring if the workload has no topology."""
        return build_topology(self.topology or "ring", self.devices, product=self.mixing_product)

    def graph(self) -> Topology:
        """Build the same graph as the method `network`, but always in sparse form, without an `[N, N]` array."""
        by_links = self.mixing_product if self.mixing_product not in ("", "dense") else "gather"
        return build_topology(self.topology or "ring", self.devices, product=by_links)


def random_problem(case: Case) -> Problem:
    """Make a problem with random examples; training on them costs as much as training on real data."""
    rng = np.random.default_rng(0)
    total = case.devices * case.examples_per_device

    def inputs(count: int) -> jax.Array:
        return jnp.asarray(rng.standard_normal((count, *case.input_shape), np.float32))

    def labels(count: int) -> jax.Array:
        return jnp.asarray(rng.integers(CLASSES, size=count, dtype=np.int32))

    return Problem(
        x=inputs(total),
        y=labels(total),
        private_indices=jnp.arange(total, dtype=jnp.int32).reshape(case.devices, -1),
        private_counts=jnp.full(case.devices, case.examples_per_device, jnp.int32),
        reference=inputs(REFERENCE_SIZE),
        network=as_network(case.network().network),
        x_test=inputs(case.test_examples or 1),
        y_test=labels(case.test_examples or 1),
    )


def build_learner(
    name: str,
    input_shape: tuple[int, ...],
    convolution: str = "",
    micro_batch: int = 0,
    learning_rate: Any = LEARNING_RATE,
) -> Learner:
    """Build the learner of a device: the model `name`, trained with plain SGD."""
    return supervised_learner(
        build_model(name, input_shape, CLASSES, convolution=convolution),
        optax.sgd(learning_rate),
        distillation_weight=DISTILLATION_WEIGHT,
        micro_batch=micro_batch,
    )


def reference_pass(inner: Learner, micro_batch: int) -> Learner:
    """Build a learner whose step is only the forward and backward pass over the reference minibatch.

    The parameters are updated by a tiny multiple of the gradient. If they stayed constant, XLA would move work out of
    the loop.
    """

    def gradient(key, params, batch, reference, targets):
        def distance(params, x, z):
            s = inner.predict(Device(params, ()), x)
            return ((s - z) ** 2).sum() / len(reference), s

        (loss, s), gradients = accumulate_gradients(distance, micro_batch, params, reference, targets)
        return gradients, StepInfo(loss, loss, s)

    def update(device, gradient):
        return device._replace(params=jax.tree.map(lambda p, g: p - 1e-9 * g, device.params, gradient))

    return with_update(with_gradient(inner, gradient), update)


def reference_passes(population: Population, reference_batch_size: int) -> Algorithm:
    """Build an algorithm for timing only: each round is one forward and backward pass over a reference minibatch.

    The learners of `population` must come from `reference_pass`. Devices exchange no messages.
    """

    def init(key: jax.Array, problem: Problem) -> DevicesState:
        return DevicesState(jnp.zeros((), jnp.int32), population.init(key))

    def round(key: jax.Array, state: DevicesState, problem: Problem) -> tuple[DevicesState, Info]:
        # A moving window needs no sampling, and gives the compiler nothing constant to move out of the loop.
        start = state.round % (REFERENCE_SIZE - reference_batch_size + 1)
        reference = problem.reference[start + jnp.arange(reference_batch_size)]
        targets = jnp.full((population.size, reference_batch_size, CLASSES), 1 / CLASSES)
        devices, phase = population.train(key, state.round, state.devices, problem, reference, targets)
        info = Info(phase.loss, phase.distillation_loss, phase.steps, Traffic())
        return DevicesState(state.round + 1, devices), info

    return Algorithm(init, round, lambda state, x: population.predict(state.devices, x), lambda problem: Traffic())


def build_algorithm(work: str, case: Case, learning_rate: Any = LEARNING_RATE) -> Algorithm:
    """Build the algorithm that a benchmark times.

    `work` is a name in `WORK`, or `reference_pass` to time only the forward and backward pass over the reference
    minibatch. For `evaluation`, the algorithm is local training, because prediction is the same in all algorithms.
    Execution strategies are chosen for the mesh that is currently set in JAX.
    """
    groups = []
    for name, size in case.groups:
        micro_batch = case.micro_batch or micro_batch_for(name, case.convolution)
        inner = build_learner(name, case.input_shape, case.convolution, micro_batch, learning_rate)
        measured = reference_pass(inner, micro_batch) if work == "reference_pass" else inner
        groups.append(
            Group(measured, size, case.device_chunk or choose_chunk_size(name, inner, bool(case.reference_batch_size)))
        )
    # The estimates start as in the baselines, so that all implementations compute the same numbers.
    population = Population(groups, case.batch_size, local_epochs=int(work == "fedavg"), uniform_start=True)
    if work == "reference_pass":
        return reference_passes(population, case.reference_batch_size or 0)
    if work == "distillation":
        return distillation(
            population,
            weighted_average(),
            reference_batch_size=case.reference_batch_size or 0,
            consensus_step_size=CONSENSUS_STEP_SIZE,
        )
    if work == "fedavg":
        return fedavg(population)
    return dsgd(population, weighted_average()) if work == "dsgd" else local(population)


def build_batch(case: Case, problem: Problem, mesh: jax.sharding.Mesh) -> tuple[Simulation, Batch]:
    """Build `case.runs_at_once` runs that differ in their learning rates; return the first run and the batch."""

    def make(rate: Any) -> Algorithm:
        return build_algorithm(case.work, case, rate)._replace(check=lambda problem: None)  # it may be only shapes

    first = Simulation(make, problem, mesh, LEARNING_RATE)
    runs = [vary_hyperparameters(first, LEARNING_RATE / (1 + number)) for number in range(case.runs_at_once or 1)]
    return first, Batch(runs, [jax.random.key(0)] * len(runs))


def describe_strategies(simulation: Simulation, case: Case) -> dict[str, Any]:
    """Describe the execution strategies chosen for a workload (see `execution_strategies.describe_strategies`)."""
    models = []
    with jax.set_mesh(simulation.mesh):
        for name, size in case.groups:
            chunk = case.device_chunk or choose_chunk_size(
                name, build_learner(name, case.input_shape), bool(case.reference_batch_size)
            )
            models.append(
                (
                    name,
                    execution_strategies.model_strategy(
                        simulation, name, size, chunk, case.micro_batch, case.convolution
                    ),
                )
            )
    messages: Any = jax.ShapeDtypeStruct((case.devices, case.reference_batch_size or 0, CLASSES), jnp.float32)
    if case.work == "dsgd":
        messages = simulation.shapes.state.devices[0].params
    return execution_strategies.describe_strategies(simulation, models, messages if case.topology else None)


def device_step_costs(case: Case) -> tuple[float, float]:
    """Return the FLOPs and the minimum memory traffic in bytes that one device needs for one round or evaluation.

    Both are means over the devices. A multiply-add counts as two operations. The operations are the matrix
    multiplications and convolutions of a plain forward pass, the gradients of their weights, the gradients of their
    inputs (except in the first layer), and the mixing over the existing links. Elementwise work is left out, and so is
    any extra work that an execution strategy adds to a layer.

    For the traffic, parameters and gradients are each read and written once. Minibatches are read once, and all devices
    share one read of the reference minibatch. Mixing reads the messages of a device and its neighbours once, and writes
    the result once. For `fedavg`, the count covers one local epoch and the device's contribution to the
    server's average. Activations are left out, because they may stay in cache. An evaluation is a forward pass over
    the test set and the reference set; it reads parameters once, and inputs once for all devices.
    """
    b = case.reference_batch_size or 0
    inputs = jax.ShapeDtypeStruct((case.examples, *case.input_shape), jnp.float32)
    flops = parameters = 0.0
    for name, size in case.groups:
        inner = build_learner(name, case.input_shape, "native")
        device = jax.eval_shape(inner.init, jax.random.key(0))
        forward = list(matmul_flops(jax.make_jaxpr(inner.predict)(device, inputs)))
        forward_only = case.work == "evaluation"
        flops += size / case.devices * (sum(forward) if forward_only else 3 * sum(forward) - forward[0])
        parameters += size / case.devices * sum(leaf.size for leaf in jax.tree.leaves(device.params))
    if case.work == "evaluation":
        return float(flops), float(4 * (parameters + math.prod(case.input_shape) * case.examples / case.devices))
    message = {"local_sgd": 0, "distillation": b * CLASSES}.get(case.work, parameters)
    # The device itself and its neighbours.
    neighbourhood = 1 + (case.network().directed_edges / case.devices if case.topology else 0)
    steps = math.ceil(case.examples / case.batch_size) if case.work == "fedavg" else 1
    read = math.prod(case.input_shape) * (case.examples - b + b / case.devices)
    return float(flops + 2 * neighbourhood * message), float(
        4 * (4 * steps * parameters + read + (neighbourhood + 1) * message)
    )
