"""A job in Flower: `FedAvg` on its simulation runtime, Ray, with one worker for each core."""

import functools
import os
import tempfile
from pathlib import Path

import jobs
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

client_app, server_app = ClientApp(), ServerApp()


@functools.cache
def _prepare_worker(job: jobs.Job, path: str) -> tuple:
    torch.set_num_threads(1)
    return *map(torch.from_numpy, jobs.load_clients(job, path)), jobs.make_torch_model(job)


@client_app.train()
def _train_client(message: Message, context: Context) -> Message:
    config, number = message.content["config"], context.node_config["partition-id"]
    job = jobs.Job(*(config[name] for name in jobs.Job._fields))
    x, y, model = _prepare_worker(job, config["path"])
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), jobs.LEARNING_RATE)
    for rows in torch.randperm(job.examples).split(jobs.BATCH_SIZE):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x[number, rows]), y[number, rows]).backward()
        optimizer.step()
    reply = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": job.examples})}
    return Message(RecordDict(reply), reply_to=message)


@server_app.main()
def _serve(grid: Grid, context: Context) -> None:
    job, path = jobs.read_arguments()
    torch.manual_seed(0)
    model = jobs.make_torch_model(job)
    result = FedAvg(fraction_evaluate=0.0, min_train_nodes=job.clients, min_available_nodes=job.clients).start(
        grid=grid,
        initial_arrays=ArrayRecord(model.state_dict()),
        train_config=ConfigRecord({**job._asdict(), "path": path}),
        num_rounds=job.rounds,
        evaluate_fn=lambda round, arrays: jobs.report("round", round) if round else None,
    )
    model.load_state_dict(result.arrays.to_torch_state_dict())
    jobs.report("accuracy", jobs.score_torch_model(model, path))


if __name__ == "__main__":
    import run_flower  # workers then import the client by its name, and keep the data that it has read

    ray = {"num_cpus": len(os.sched_getaffinity(0)), "_node_ip_address": "127.0.0.1", "include_dashboard": False}
    backend = {"init_args": ray, "client_resources": {"num_cpus": 1, "num_gpus": 0.0}}
    with tempfile.TemporaryDirectory() as home:
        # Without this file, Ray asks the metadata servers of clouds where it runs, even with usage statistics off.
        Path(home, "ray_bootstrap_config.yaml").write_text("{}", "utf-8")
        os.environ["HOME"] = home
        run_simulation(run_flower.server_app, run_flower.client_app, jobs.read_arguments()[0].clients, "ray", backend)
