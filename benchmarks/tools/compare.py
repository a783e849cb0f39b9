"""Run the same FedAvg jobs in ddjax and in other simulators, in turn, and print what a round costs in each.

    taskset -c 0 python benchmarks/tools/compare.py --jobs cnn mlp linear

The command needs Linux. It installs each tool from PyPI into an environment of its own, once. A round is the CPU time
of all processes of a tool between the end of the first round and the end of the last, divided by the rounds in between.
The memory is the peak of the main process or, if that is larger, of all processes together, sampled every second.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import threading
import time
import venv
from collections.abc import Iterator
from pathlib import Path

import jobs
import numpy as np
import psutil

import ddjax
from ddjax.data import Dataset

REQUIREMENTS = {
    "ddjax": [],
    "pfl": ["torch==2.13.0", "pfl==0.6.0"],
    "fedjax": ["jax==0.10.2", "fedjax==0.0.17"],
    "fluke": ["torch==2.13.0", "fluke-fl==0.8.1"],
    "flower": ["torch==2.13.0", "flwr[simulation]==1.42.0"],
}
ENVIRONMENT = {
    "PFL_PYTORCH_DEVICE": "cpu",
    "JAX_PLATFORMS": "cpu",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on Linux, too, Ray otherwise listens on all addresses
}


def install_tool(tool: str, folder: Path, limit: float) -> Path:
    """Return the Python of a tool's environment, which is made if it lacks these requirements."""
    if not (requirements := REQUIREMENTS[tool]):
        return Path(sys.executable)
    python, record = folder / tool / "bin/python", folder / tool / "installed.json"
    if not record.exists() or json.loads(record.read_text("utf-8")) != requirements:
        print(f"installing {' '.join(requirements)}", file=sys.stderr)
        venv.create(folder / tool, symlinks=True)
        command = [sys.executable, "-m", "pip", "--python", str(python), "install", *requirements]
        subprocess.run(command, check=True, stdout=sys.stderr, timeout=limit)
        record.write_text(json.dumps(requirements), "utf-8")
    return python


def write_data(dataset: Dataset, job: jobs.Job, tests: int, path: Path) -> None:
    """Write the standardized examples of a job, so that all tools read the same file."""
    rows = np.random.default_rng(0).permutation(len(dataset.x_train))[: job.clients * job.examples]
    x, x_test = (
        part.reshape(-1, 28, 28).astype(np.float32) for part in (dataset.x_train[rows], dataset.x_test[:tests])
    )
    y, y_test = dataset.y_train[rows].astype(np.int64), dataset.y_test[:tests].astype(np.int64)
    mean, deviation = x.mean(), x.std()
    np.savez(path, x_train=(x - mean) / deviation, y_train=y, x_test=(x_test - mean) / deviation, y_test=y_test)


class Run:
    """The processes of one run of a tool.

    Attributes:
      processes: all that were seen so far.
      peak: largest memory of all processes together in bytes, in which shared pages count once.
    """

    def __init__(self, pid: int):
        self._root = psutil.Process(pid)
        self.processes, self.peak = {self._root}, 0

    def _read(self, method: str) -> Iterator:
        with contextlib.suppress(psutil.NoSuchProcess):
            self.processes = self.processes | {*self._root.children(recursive=True)}
        for process in self.processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                yield getattr(process, method)()

    def cpu_seconds(self) -> float:
        """Sum the CPU time of all processes, with that of their children that have ended."""
        return sum(sum(times[:4]) for times in self._read("cpu_times"))

    def watch(self, ended: threading.Event, limit: float) -> None:
        """Sample the memory until the run has ended or `limit` seconds have passed, then end its processes."""
        deadline = time.monotonic() + limit
        while not ended.wait(1) and time.monotonic() < deadline:
            self.peak = max(self.peak, sum(memory.pss for memory in self._read("memory_full_info")))
        [*self._read("kill")]


def measure_tool(python: Path, tool: str, job: jobs.Job, data: Path, limit: float) -> dict[str, float]:
    """Run a job in a tool; return its CPU seconds per round and up to the first, its peak bytes and its accuracy."""
    command = [str(python), str(Path(__file__).with_name(f"run_{tool}.py")), *map(str, job), str(data)]
    log, seconds, result, ended = data.with_name(f"{tool}.log"), {}, {}, threading.Event()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        log.open("w", encoding="utf-8") as errors,
        subprocess.Popen(command, stderr=errors, env=os.environ | ENVIRONMENT, **pipes) as child,
    ):
        run = Run(child.pid)
        watcher = threading.Thread(target=run.watch, args=(ended, limit))
        watcher.start()
        try:
            for line in child.stdout:
                if line.startswith(jobs.MARK):
                    name, value, peak = line.split()[-3:]
                    if name == "round":
                        seconds[int(value)] = run.cpu_seconds()
                        print(f"{job.model}, {tool}: round {value}/{job.rounds}", file=sys.stderr)
                    else:
                        result = {"accuracy": float(value), "memory": max(run.peak, int(peak))}
                    print(file=child.stdin, flush=True)
        finally:
            ended.set()
            watcher.join()
    if not result:
        sys.exit(f"{tool} failed, or took more than {limit:g} s; see {log}")
    return result | {"first": seconds[1], "round": (seconds[job.rounds] - seconds[1]) / (job.rounds - 1)}


def print_table(name: str, results: dict[str, list[dict[str, float]]]) -> None:
    """Print the medians of a job over the repeats, and the ratios to the first tool, which are paired for times."""
    medians = {
        tool: {key: statistics.median(run[key] for run in runs) for key in runs[0]} for tool, runs in results.items()
    }
    base = next(iter(medians.values()))
    print(f"\n| {name} | CPU ms per round | ratio | CPU s to round 1 | peak MB | ratio | accuracy |\n{'|---' * 7}|")
    for tool, row in medians.items():
        pairs = zip(results[tool], next(iter(results.values())), strict=True)
        ratio = statistics.median(run["round"] / first["round"] for run, first in pairs)
        speed = f"{1e3 * row['round']:,.0f} | {ratio:.2f} | {row['first']:.1f}"
        memory = f"{row['memory'] / 1e6:,.0f} | {row['memory'] / base['memory']:.2f}"
        print(f"| {tool} | {speed} | {memory} | {row['accuracy']:.3f} |", flush=True)


def main() -> None:
    """Run the comparison that the command line describes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=jobs.JOBS, default=[*jobs.JOBS])
    parser.add_argument("--tools", nargs="+", choices=REQUIREMENTS, default=[*REQUIREMENTS])
    parser.add_argument("--dataset", default="fashion_mnist", help="name or file of Fashion-MNIST, as in ddjax train")
    parser.add_argument("--repeats", type=int, default=3, help="runs of each job in each tool")
    parser.add_argument("--rounds", type=int, help="rounds of a run, at least 2; by default, those of the job")
    parser.add_argument("--examples", type=int, help="examples of a client, to shorten the jobs")
    parser.add_argument("--tests", type=int, default=10_000, help="test examples")
    parser.add_argument("--limit", type=float, default=1800, help="seconds after which a run or installation is ended")
    parser.add_argument("--folder", type=Path, default="runs/tools", help="folder for environments, data and logs")
    options = parser.parse_args()
    if any(count is not None and count < 1 for count in (options.repeats, options.examples, options.tests)):
        parser.error("--repeats, --examples and --tests must be positive")
    if options.rounds is not None and options.rounds < 2:
        parser.error("--rounds must be at least 2, because the first round is not timed")
    try:
        dataset = ddjax.load_dataset(options.dataset)
    except ddjax.InputError as error:
        parser.error(str(error))
    folder = options.folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    pythons = {tool: install_tool(tool, folder, options.limit) for tool in options.tools}
    for name in options.jobs:
        job = jobs.JOBS[name]
        job = job._replace(
            examples=min(options.examples or job.examples, job.examples), rounds=options.rounds or job.rounds
        )
        write_data(dataset, job, options.tests, folder / "data.npz")
        results: dict[str, list[dict[str, float]]] = {tool: [] for tool in pythons}
        for _ in range(options.repeats):
            for tool, python in pythons.items():
                results[tool].append(measure_tool(python, tool, job, folder / "data.npz", options.limit))
        print_table(f"{job.clients} × {name}, {job.examples} examples each", results)


if __name__ == "__main__":
    main()
