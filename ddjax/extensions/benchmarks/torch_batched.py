"""Baselines `torch_batched` and `torch_compile`: the devices' dense models, stacked, with hand-written gradients.

One batched matrix multiplication serves all devices, and each parameter update is fused with the computation of its
gradient. For `torch_compile`, PyTorch compiles the SGD step.
"""

import itertools
import math
import time

import numpy as np
import torch
from torch.nn import functional as F

from ddjax.extensions.benchmarks import workloads
from ddjax.extensions.benchmarks.workloads import Case
from ddjax.types import Problem

Passes = list[tuple[torch.Tensor, torch.Tensor]]  # inputs and outputs of each layer


class Network:
    """Batched PyTorch simulator of all devices and their training rounds, as a baseline for benchmarks.

    Args:
      case: workload to simulate; all devices have the model `linear` or `mlp`.
      problem: images `[M, …]` and labels; all devices hold the same number of examples.
      compiled: whether `torch.compile` compiles the step.
    """

    def __init__(self, case: Case, problem: Problem, compiled: bool = False):
        self.case = case
        hidden = [128] if case.models == "mlp" else []
        widths = [math.prod(case.input_shape), *hidden, workloads.CLASSES]
        self.x, self.reference = (torch.from_numpy(np.array(x)).flatten(1) for x in (problem.x, problem.reference))
        self.y, self.rows = (torch.from_numpy(np.array(y)).long() for y in (problem.y, problem.private_indices))
        self.layers = [  # weights [N, out, in] and biases [N, out]
            (torch.randn(case.devices, after, before) / math.sqrt(before), torch.zeros(case.devices, after))
            for before, after in itertools.pairwise(widths)
        ]
        self.matrix = torch.from_numpy(case.network().matrices[0].toarray()).float()
        self.estimate = torch.full((case.devices, len(self.reference), widths[-1]), 1 / widths[-1])
        self.step = torch.compile(self._step) if compiled else self._step

    def private_rows(self) -> torch.Tensor:
        """Draw the indices `[N, B]` of each device's minibatch.

        For `fedavg`, return a random permutation `[N, n]` of each device's `n` example indices instead.
        """
        if self.case.work == "fedavg":
            return self.rows.gather(1, torch.rand(self.rows.shape).argsort(1))
        return self.rows.gather(1, torch.randint(self.rows.shape[1], (self.case.devices, self.case.batch_size)))

    def reference_rows(self) -> torch.Tensor:
        """Draw the indices of the reference minibatch that all devices share."""
        return torch.randperm(len(self.reference))[: self.case.reference_batch_size]

    def _forward(self, x: torch.Tensor) -> Passes:
        """Apply all layers to the devices' own inputs `[N, B, D]`, or to shared inputs `[B, D]`."""
        passes: Passes = []
        for weights, bias in self.layers:
            x = F.gelu(passes[-1][1], approximate="tanh") if passes else x
            if x.ndim == 2:  # one matrix multiplication for all devices
                out = (x @ weights.flatten(0, 1).T).unflatten(1, bias.shape).transpose(0, 1) + bias[:, None]
            else:
                out = torch.baddbmm(bias[:, None], x, weights.mT)
            passes.append((x, out))
        return passes

    def _errors(self, passes: Passes, error: torch.Tensor) -> list[torch.Tensor]:
        """Backpropagate `error`, the gradient at the logits; return the gradient at each layer's output, last first."""
        errors = [error]
        for (weights, _), (_, out) in zip(self.layers[:0:-1], passes[-2::-1], strict=True):
            errors.append(torch.ops.aten.gelu_backward(errors[-1] @ weights, out, approximate="tanh"))
        return errors

    def _step(self, x, y, reference, targets):
        """Take one SGD step on every device; return the soft decisions on `reference`, or `None` without it."""
        passes = self._forward(x)
        private = (passes[-1][1].softmax(2) - F.one_hot(y, workloads.CLASSES)) / y.shape[1]
        work = [(passes, self._errors(passes, private))]
        s = None
        if reference is not None:
            passes = self._forward(reference)
            s = passes[-1][1].softmax(2)
            slope = 2 * workloads.DISTILLATION_WEIGHT / len(reference) * (s - targets)
            work.append((passes, self._errors(passes, s * (slope - (s * slope).sum(2, keepdim=True)))))
        for passes, errors in work:
            for (weights, bias), (inputs, _), error in zip(self.layers, passes, errors[::-1], strict=True):
                if inputs.ndim == 2:
                    weights.flatten(0, 1).addmm_(error.mT.flatten(0, 1), inputs, alpha=-workloads.LEARNING_RATE)
                else:
                    weights.baddbmm_(error.mT, inputs, alpha=-workloads.LEARNING_RATE)
                bias.sub_(error.sum(1), alpha=workloads.LEARNING_RATE)
        return s

    @torch.no_grad()
    def round(self) -> None:
        """Run one round of all devices."""
        sampled = self.private_rows()
        if self.case.work != "distillation":
            for batch in sampled.split(self.case.batch_size, 1):
                self.step(self.x[batch], self.y[batch], None, None)
        else:
            rows = self.reference_rows()
            z = self.estimate[:, rows]
            s = self.step(self.x[sampled], self.y[sampled], self.reference[rows], z.clamp(0, 1))
            mixed = (self.matrix @ z.flatten(1)).view_as(z)
            self.estimate[:, rows] = mixed + workloads.CONSENSUS_STEP_SIZE * (s - z)
        if self.case.work == "dsgd":
            for parameter in itertools.chain(*self.layers):
                parameter.copy_((self.matrix @ parameter.flatten(1)).view_as(parameter))
        if self.case.work == "fedavg":
            for parameter in itertools.chain(*self.layers):
                parameter.copy_(parameter.mean(0).expand_as(parameter))

    def run(self, rounds: int) -> float:
        """Run this many rounds, and return the seconds that they take."""
        start = time.perf_counter()
        for _ in range(rounds):
            self.round()
        return time.perf_counter() - start
