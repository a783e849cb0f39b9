"""A job in pfl-research: `FederatedAveraging` on its simulated backend."""

from typing import Any

import jobs
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data import FederatedDataset, get_user_sampler
from pfl.data.pytorch import PyTorchTensorDataset
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel


class Net(torch.nn.Sequential):
    """A module with the methods that pfl-research calls."""

    def loss(self, x: torch.Tensor, y: torch.Tensor, eval: bool = False) -> torch.Tensor:
        """Compute the mean cross-entropy."""
        return torch.nn.functional.cross_entropy(self(x), y)

    def metrics(self, x: torch.Tensor, y: torch.Tensor, eval: bool = False) -> dict:
        """Compute no metrics, because the job evaluates only at its end."""
        return {}


class Reports(TrainingProcessCallback):
    """Reports the rounds."""

    def after_central_iteration(self, aggregate_metrics: Metrics, model: Any, *, central_iteration: int) -> tuple:
        """Report a round."""
        jobs.report("round", central_iteration + 1)
        return False, Metrics()


if __name__ == "__main__":
    job, path = jobs.read_arguments()
    x, y = map(torch.from_numpy, jobs.load_clients(job, path))
    torch.manual_seed(0)

    def _shuffle_client(number: int) -> PyTorchTensorDataset:
        order = torch.randperm(job.examples)
        return PyTorchTensorDataset(tensors=[x[number][order], y[number][order]], user_id=str(number))

    net = Net(jobs.make_torch_model(job))
    clients = FederatedDataset(_shuffle_client, get_user_sampler("minimize_reuse", [*range(job.clients)]))
    FederatedAveraging().run(
        NNAlgorithmParams(job.rounds, evaluation_frequency=10**9, train_cohort_size=job.clients, val_cohort_size=0),
        SimulatedBackend(training_data=clients, val_data=clients),
        PyTorchModel(net, torch.optim.SGD, torch.optim.SGD(net.parameters(), lr=1.0)),
        NNTrainHyperParams(
            local_num_epochs=1, local_learning_rate=jobs.LEARNING_RATE, local_batch_size=jobs.BATCH_SIZE
        ),
        None,
        callbacks=[Reports()],
    )
    jobs.report("accuracy", jobs.score_torch_model(net, path))
