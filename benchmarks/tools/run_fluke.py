"""A job in fluke: `FedAVG`, with its `FastDataLoader` and with all models in memory."""

from typing import Any

import jobs
import torch
from fluke import DDict, FlukeENV
from fluke.algorithms.fedavg import FedAVG
from fluke.data import FastDataLoader
from fluke.evaluation import ClassificationEval
from fluke.utils import FederationObserver


class Shares:
    """Hands out the examples of the clients, in place of fluke's `DataSplitter`."""

    def assign(self, count: int, batch_size: int) -> tuple:
        """Return the training sets of the clients, and no test sets."""
        shares = zip(*map(torch.from_numpy, jobs.load_clients(*jobs.read_arguments())), strict=True)
        loaders = [FastDataLoader(x, y, num_labels=10, batch_size=batch_size, shuffle=True) for x, y in shares]
        return (loaders, [None] * count), None


class Reports(FederationObserver):
    """Reports the rounds."""

    def end_round(self, round: int, **details: Any) -> None:
        """Report a round."""
        jobs.report("round", round)


if __name__ == "__main__":
    job, path = jobs.read_arguments()
    environment = FlukeENV()
    environment.set_seed(0)
    environment.set_device("cpu")
    environment.set_inmemory(True)
    environment.set_eval_cfg(pre_fit=False, post_fit=False, locals=False, server=False)
    environment.set_evaluator(ClassificationEval(eval_every=10**9, n_classes=10))
    client = {
        "batch_size": jobs.BATCH_SIZE,
        "local_epochs": 1,
        "loss": "CrossEntropyLoss",
        "persistency": True,
        "optimizer": {"name": "SGD", "lr": jobs.LEARNING_RATE},
        "scheduler": {"gamma": 1, "step_size": 1},
    }
    settings = DDict(client=client, server={"weighted": True}, model=jobs.make_torch_model(job))
    algorithm = FedAVG(job.clients, Shares(), settings)
    algorithm.set_callbacks(Reports())
    algorithm.run(job.rounds, 1.0)
    jobs.report("accuracy", jobs.score_torch_model(algorithm.server.model, path))
