"""Print what importing and calling ddjax changes in a fresh process, as a JSON list."""

import gc
import json
import logging
import os
import random
import signal
import sys
import threading
import time
import warnings

import jax
import matplotlib
import numpy as np
import psutil
import sklearn  # noqa: F401 (its import sets an environment variable)
from flax import nnx


def measure_kept_megabytes():
    before = psutil.Process().memory_info().rss
    np.ones(2**30, np.uint8)
    return (psutil.Process().memory_info().rss - before) >> 20


def list_idle_threads():
    """The threads that stay for the next sweep, as the manual says."""
    idle = getattr(sys.modules.get("ddjax.backend.thread_pools"), "_idle", {})
    return {thread for pools in idle.values() for pool in pools for thread in pool._threads}


def describe_process():
    loggers = {name: logging.getLogger(name) for name in ("", "absl", "jax", "matplotlib")}
    state = {
        "random": random.getstate(),
        "numpy.random": np.random.get_state()[1].tolist(),
        "numpy errors": np.geterr(),
        "gc": (gc.isenabled(), gc.get_threshold()),
        "folder": os.getcwd(),
        "sys.path": [*sys.path],
        "hooks": (sys.excepthook, sys.unraisablehook, threading.excepthook, warnings.showwarning),
        "streams": (sys.stdout, sys.stderr),
        "recursion": sys.getrecursionlimit(),
        "threads": sorted(thread.name for thread in {*threading.enumerate()} - list_idle_threads()),
        "children": psutil.Process().children(),
        "allocator keeps freed memory": measure_kept_megabytes() > 100,
        "logging.disable": logging.root.manager.disable,
    }
    state |= {f"logger {name}": (x.level, [*x.handlers], [*x.filters]) for name, x in loggers.items()}
    state |= {f"environment {name}": value for name, value in os.environ.items()}
    state |= {f"signal {number}": signal.getsignal(number) for number in signal.valid_signals()}
    state |= {f"rcParams {name}": value for name, value in dict.items(matplotlib.rcParams)}
    return state | jax.config.values


class Net(nnx.Module):
    def __init__(self, rngs):
        self.layer = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, x):
        return self.layer(x.reshape(-1, 64))


def use_ddjax():
    import ddjax

    small = {"devices": 4, "rounds": 2, "verbose": False}
    run = ddjax.train(**small, models=Net, consensus="neighbors", output_dir="run", checkpoint_every=100)
    run.predict(np.zeros((2, 8, 8), np.float32))
    results = ddjax.sweep(**small, algorithm="dsgd", models="linear", seeds=2, output_dir="sweep")
    ddjax.plot(results).savefig("curves.png")
    ddjax.convergence(**small, algorithm="dsgd", learning_rate=0.01)


if __name__ == "__main__":
    before = describe_process()
    use_ddjax()
    time.sleep(0.5)  # for threads that are about to end
    after = describe_process()
    print(json.dumps(sorted(name for name in before | after if before.get(name) != after.get(name))))
