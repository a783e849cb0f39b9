"""scripts/train.py without the pictures of a complete run, which take a third of a short one.

The process stops itself at the moments that $STOP_AT names: `build`, when it has claimed its folder, or the round of an
evaluation, between its rows and its checkpoint. A test then sends signals and lets the process continue. The process
ignores SIGHUP only with $UNDER_NOHUP, even if the tests run under nohup.
"""

import gc
import os
import signal
import sys

from ddjax.api.terminal import progress
from ddjax.cli import train
from ddjax.runs import single_run as training
from ddjax.storage.run_folder import RunFolder

gc.freeze()  # as the command does after its imports
draw, build, add = training._draw, training.build_experiment, RunFolder.add
MOMENTS = os.environ.get("STOP_AT", "").split()


def stop(moment):
    if moment in MOMENTS:
        os.kill(os.getpid(), signal.SIGSTOP)


def stopping_build(*arguments, **others):
    stop("build")
    return build(*arguments, **others)


def stopping_add(folder, row, devices):
    add(folder, row, devices)
    stop(str(row["round"]))


if hasattr(signal, "SIGHUP"):
    signal.signal(signal.SIGHUP, signal.SIG_IGN if "UNDER_NOHUP" in os.environ else signal.SIG_DFL)
training._draw = lambda folder, caller: None if (folder.path / "summary.json").exists() else draw(folder, caller)
training.build_experiment, RunFolder.add = stopping_build, stopping_add
progress._SAY_EVERY = float("inf")
sys.argv[0] = "train.py"
sys.exit(train.main())
