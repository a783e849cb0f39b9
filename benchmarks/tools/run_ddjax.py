"""A job in ddjax, through `ddjax.train` with the default execution strategies."""

import jax
import jobs
from flax import nnx

import ddjax
from ddjax.experiments.runner import RunState
from ddjax.models import Dense
from ddjax.models.layers import average_pool, make_conv


class CNN(nnx.Module):
    """The CNN of `jobs.make_torch_model`."""

    def __init__(self, rngs: nnx.Rngs):
        self.first, self.second = make_conv(1, 32, 5, rngs), make_conv(32, 64, 5, rngs)
        self.hidden, self.out = Dense(3136, 512, rngs=rngs), Dense(512, 10, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map images `[B, 28, 28]` to logits."""
        x = average_pool(nnx.relu(self.first(x[..., None])))
        x = average_pool(nnx.relu(self.second(x)))
        return self.out(nnx.relu(self.hidden(x.reshape(len(x), -1))))


class Reports(ddjax.Callback):
    """Reports the rounds."""

    def on_progress(self, run: RunState) -> None:
        """Report the latest round."""
        if run.progress.round:
            jobs.report("round", run.progress.round)


if __name__ == "__main__":
    job, path = jobs.read_arguments()
    run = ddjax.train(
        algorithm="fedavg",
        dataset=path,
        models=CNN if job.model == "cnn" else job.model,
        activation="relu",
        devices=job.clients,
        partition="iid",
        standardize="none",
        local_epochs=1,
        batch_size=jobs.BATCH_SIZE,
        learning_rate=jobs.LEARNING_RATE,
        reference_size=1,
        rounds=job.rounds,
        eval_every=job.rounds,
        callbacks=[Reports()],
    )
    jobs.report("accuracy", run.summary["accuracy_mean"])
