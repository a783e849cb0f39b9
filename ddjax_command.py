"""The command `ddjax`. It is not in the package `ddjax`, so that its help does not wait until JAX is loaded."""

import contextlib
import gc
import importlib
import json
import os
import re
import runpy
import sys
from pathlib import Path

_PACKAGE = Path(__file__).with_name("ddjax")
_ABOUT = (
    "ddjax simulates federated and decentralized learning in JAX: distributed distillation, D-SGD, FedAvg and\n"
    "many other algorithms, on simulated devices (clients or nodes), with an exact count of the bytes they send."
)
_COMMANDS = {
    "train": "simulate one training run, and write its metrics, figures and models",
    "predict": "apply the trained models of a run to new examples",
    "features": "turn a dataset into the features of a pretrained model",
    "sweep": "run a grid of configurations and seeds, and tune hyperparameters",
    "status": "list the finished, failed and unfinished runs of a sweep",
    "advise": "recommend an algorithm, given limits on traffic and time",
    "report": "write an HTML report with the figures and tables of sweeps",
    "plots": "plot learning curves, or the graph or data partition of a run",
    "new": "create a project for your own algorithm, with tests and baselines",
    "convergence": "measure convergence rates, and compare them with theory",
    "benchmark": "measure time and memory, or predict them for other accelerators",
}


def _run_command(name: str) -> int:
    """Run a command with the arguments of the process; its short help is stored by `docs/generate_reference.py`."""
    if sys.argv[1:] in (["--help"], ["-h"]):
        invocation = runpy.run_path(str(_PACKAGE / "backend/commands.py"))["command_invocation"]
        text = "\n".join(json.loads((_PACKAGE / "cli/help.json").read_text("ascii"))[name])
        with contextlib.suppress(UnicodeError, OSError):  # the command itself copes with such streams
            print(
                re.sub(r"(?m)(?<=^  )ddjax (\w+)", lambda command: invocation(command[1]), text) + "\n",
                end="",
                flush=True,
            )
            return 0
    gc.disable()  # libraries that load make many objects, but no garbage
    try:
        module = importlib.import_module(f"ddjax.cli.{name}")
    except KeyboardInterrupt:  # while libraries load
        return 130
    except ImportError as error:
        if error.name != "flax":
            raise
        print(f"ddjax: {error}", file=sys.stderr)
        return 2
    gc.freeze()
    gc.enable()
    code = module.main()
    if code > 128:
        _abandon_compilations(code)
    return code


def _abandon_compilations(code: int) -> None:
    """End the process of an interrupted command if programs are still compiling, for which Python would wait."""
    from ddjax.backend.compiler_threads import await_compiler_threads

    if await_compiler_threads(seconds=1):
        return
    for stream in sys.stdout, sys.stderr:
        with contextlib.suppress(OSError, AttributeError):  # a stream may be broken or missing
            stream.flush()
    os._exit(code)


def main() -> int:
    """Run the command that the first argument names, and return its exit code."""
    start = "python -m ddjax" if Path(sys.argv[0]).name == "__main__.py" else "ddjax"
    name = sys.argv[1] if len(sys.argv) > 1 else ""
    if name in _COMMANDS:
        sys.argv[:2] = [f"{start} {name}"]  # its messages begin with these words
        return _run_command(name)
    if name == "--version":
        source = _PACKAGE / "version.py"  # after a `git pull`, metadata are those of before
        print(f"ddjax {runpy.run_path(str(source))['__version__']}")
        return 0
    if name in ("", "-h", "--help"):
        width = max(map(len, _COMMANDS))
        lines = [f"  {start} {command:{width}}  {purpose}" for command, purpose in _COMMANDS.items()]
        text = "\n".join([_ABOUT, "", *lines, "", f"Add --help to a command to see its settings: {start} train --help"])
        print(text, file=sys.stdout if name else sys.stderr)
        return 0 if name else 2
    if name.startswith("-"):
        mistake = f"name the command before its flags, as in {start} train {name}"
    else:
        from ddjax.errors import unknown_name_error

        mistake = str(unknown_name_error("command", name, _COMMANDS))
    print(f"ddjax: {mistake}", file=sys.stderr)
    return 2
