"""FedMD: devices alternate between fitting the mean of their logits on public examples and fitting their own data."""

import dataclasses

import jax
import jax.numpy as jnp

from ddjax.algorithms.preferences import ONE_EPOCH
from ddjax.algorithms.registry import ALGORITHMS, WITH_SERVER, AlgorithmEntry
from ddjax.algorithms.weaknesses import (
    warn_of_fewer_than_four_bits,
    warn_of_public_statistics,
    warn_of_short_local_training,
)
from ddjax.errors import InputError, check_number
from ddjax.extensions.protocols.algorithm import build_protocol
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import Population
from ddjax.learning.accountant import check_no_dp_sgd
from ddjax.learning.reference_phase import check_reference_training
from ddjax.mixing import Compressor
from ddjax.types import Algorithm, Device, DevicesState, Problem


def fedmd(
    population: Population,
    *,
    reference_batch_size: int,
    distillation_epochs: int = 1,
    pretraining_steps: int = 0,
    warmup_steps: int = 0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """FedMD (Li and Wang 2019, algorithm 1), with optional pretraining.

    In a round, `b` public examples are drawn. Every device sends its logits `f_n` on these examples, and the server
    sends back the mean `f̄`. The devices first *digest* the mean: they train on these examples to minimize the mean
    absolute error `|f_n − f̄|`. Then they *revisit* their own data: they take their local steps. In regression, devices
    send their predictions instead of logits.

    Before the first exchange, devices can pretrain on the labelled reference set and then warm up on their own data.
    They take steps on minibatches drawn with replacement, at the learning rate of the first round. No messages are sent
    during these steps. The steps are included in the metrics of the first round.

    In the authors' code (FedMD_clean), devices pretrain and warm up until the accuracy on test data stops rising.
    In their experiments, the private and the public data have different classes (CIFAR-10 and CIFAR-100). Here,
    pretraining needs a reference set that is drawn from the training data. In the authors' code, the digest and revisit
    phases have separate optimizer states. Here, the phases share one state, which makes no difference with `sgd`. The
    authors' models have dropout and batch normalization. As in their code, devices compute the logits that they send in
    evaluation mode.

    Args:
      population: the devices; their architectures may differ.
      reference_batch_size: `b`, number of public examples drawn without replacement in each round.
      distillation_epochs: number of epochs for which devices train on these examples in each round.
      pretraining_steps: number of supervised training steps on the reference set, with the labels
        `Problem.reference_labels`.
      warmup_steps: number of steps on a device's own data after the pretraining steps.
      compressor: compression of the messages in both directions, without error feedback.

    Raises:
      InputError: a number of steps is negative.

    Examples:
      >>> algorithm = ddjax.fedmd(population, reference_batch_size=32)
      >>> algorithm.message_bytes(problem).up  # 32 vectors of 10 logits
      {'logits': 1280}
    """
    check_number("pretraining_steps", pretraining_steps)
    check_number("warmup_steps", warmup_steps)
    single_step = dataclasses.replace(population, local_steps=1, local_epochs=0)
    public_step = dataclasses.replace(single_step, shares_examples=True)

    def train_steps(
        trainer: Population, key: jax.Array, devices: tuple[Device, ...], problem: Problem, count: int
    ) -> tuple[tuple[Device, ...], jax.Array]:
        """Train each device for `count` steps; return the devices and each device's summed loss `[N]`."""

        def step(devices: tuple[Device, ...], number: jax.Array):
            devices, phase = trainer.train(jax.random.fold_in(key, number), jnp.int32(0), devices, problem)
            return devices, phase.loss

        devices, losses = jax.lax.scan(step, devices, jnp.arange(count))
        return devices, losses.sum(0)

    def pretrain(
        key: jax.Array, devices: tuple[Device, ...], problem: Problem
    ) -> tuple[tuple[Device, ...], jax.Array, jax.Array]:
        """Train each device on the labelled reference set and then on its own data, before the first exchange.

        Return the devices, each device's summed loss `[N]`, and the number of steps.
        """
        loss = jnp.zeros(population.size)
        public_key, private_key = jax.random.split(key)
        if pretraining_steps:
            public = reference_as_private(problem)
            devices, phase_loss = train_steps(public_step, public_key, devices, public, pretraining_steps)
            loss += phase_loss
        if warmup_steps:
            devices, phase_loss = train_steps(single_step, private_key, devices, problem, warmup_steps)
            loss += phase_loss
        return devices, loss, jnp.int32(pretraining_steps + warmup_steps)

    def reference_as_private(problem: Problem) -> Problem:
        """Make a problem in which every device's private data are the labelled reference set."""
        size = problem.reference.shape[0]
        return problem._replace(
            x=problem.reference,
            y=jnp.asarray(problem.reference_labels),
            private_counts=jnp.full(population.size, size),
        )

    def step(state: DevicesState, net: ProtocolOperations) -> None:
        if pretraining_steps or warmup_steps:
            key = jax.random.fold_in(net._keys.train, population.size)
            skipped = net.devices, jnp.zeros(population.size), jnp.int32(0)
            arguments = key, net.devices, net.problem
            net.devices, loss, steps = jax.lax.cond(state.round == 0, pretrain, lambda *_: skipped, *arguments)
            net._count_steps(steps, loss)
        mean = net.upload(net.predict(logits=True), name="logits")
        net.distill(net.broadcast(mean, name="mean"), mean_absolute_error, distillation_epochs)
        net.train()

    def check(problem: Problem) -> None:
        if pretraining_steps or warmup_steps:
            check_no_dp_sgd(population, "fedmd", "pretraining_steps and warmup_steps are not counted; leave them out")
        check_reference_training(problem, "fedmd", reference_batch_size, classes=False)
        if pretraining_steps and problem.reference_labels is None:
            raise InputError(
                "pretraining_steps needs the labels of the reference set, but this reference set has no labels; leave "
                "out --pretraining_steps or --reference_dataset"
            )

    return build_protocol(Setup(population, compressor, reference_batch_size), step, check=check)


def mean_absolute_error(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Compute the absolute difference between `outputs` and `targets`, averaged over the last axis."""
    return jnp.abs(outputs - targets).mean(-1)


ALGORITHMS.add(
    AlgorithmEntry(
        "fedmd",
        fedmd,
        settings={
            "reference_batch_size": "reference_batch_size",
            "distillation_epochs": "distillation_epochs",
            "pretraining_steps": "pretraining_steps",
            "warmup_steps": "warmup_steps",
            "compressor": "compressor",
        },
        uses=(*WITH_SERVER, "position_mask"),
        sends="logits",
        contents={
            "logits": "{logits} for {batch} reference examples",
            "mean": "the mean {logits} for {batch} reference examples",
        },
        traits={"staged"},
        title="FedMD",
        recommended={"local_epochs": 4, "optimizer": "adam", "learning_rate": 0.001, "reference_batch_size": 5000},
        prefers={"local_epochs": ONE_EPOCH},
        warnings=(warn_of_short_local_training, warn_of_public_statistics, warn_of_fewer_than_four_bits),
    )
)
