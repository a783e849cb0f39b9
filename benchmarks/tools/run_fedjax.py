"""A job in FedJAX: `fedjax.algorithms.fed_avg` on its default backend, `jit`."""

import fedjax
import haiku as hk
import jax
import jobs

jax.tree_map = jax.tree.map  # FedJAX 0.0.17 uses this name, which JAX has removed


def _compute_logits(model: str, x: jax.Array) -> jax.Array:
    if model == "cnn":
        x, pool = x[..., None], hk.AvgPool((1, 2, 2, 1), (1, 2, 2, 1), "VALID")
        for channels in (32, 64):
            x = pool(jax.nn.relu(hk.Conv2D(channels, 5)(x)))
    widths = {"linear": [10], "mlp": [128, 10], "cnn": [512, 10]}[model]
    return hk.nets.MLP(widths)(hk.Flatten()(x))


if __name__ == "__main__":
    job, path = jobs.read_arguments()
    x, y = jobs.load_clients(job, path)
    model = fedjax.create_model_from_haiku(
        hk.transform(lambda batch: _compute_logits(job.model, batch["x"])),
        sample_batch={"x": x[0, :1], "y": y[0, :1]},
        train_loss=lambda batch, logits: fedjax.metrics.unreduced_cross_entropy_loss(batch["y"], logits),
    )
    algorithm = fedjax.algorithms.fed_avg.federated_averaging(
        fedjax.model_grad(model),
        fedjax.optimizers.sgd(jobs.LEARNING_RATE),
        fedjax.optimizers.sgd(1.0),
        fedjax.ShuffleRepeatBatchHParams(batch_size=jobs.BATCH_SIZE, num_epochs=1, seed=0),
    )
    data = fedjax.InMemoryFederatedData({b"%d" % n: {"x": x[n], "y": y[n]} for n in range(job.clients)})
    sampler = fedjax.client_samplers.UniformGetClientSampler(data, job.clients, seed=0)
    state = algorithm.init(model.init(jax.random.PRNGKey(0)))
    for round in range(1, job.rounds + 1):
        state = jax.block_until_ready(algorithm.apply(state, sampler.sample())[0])
        jobs.report("round", round)
    jobs.report("accuracy", jobs.score_model(lambda x: model.apply_for_eval(state.params, {"x": x}), path))
