"""What the runs of a sweep send back from their workers: reports on their progress, and outcomes."""

import base64
import traceback
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax

from ddjax.backend.memory_maps import SHORTAGE, is_shortage
from ddjax.backend.retries import is_transient
from ddjax.errors import InputError
from ddjax.experiments.construction.capacity import is_out_of_memory


class Stopped(Exception):
    """Exception that ends a sweep early because it was interrupted or because its folder cannot be written to."""


class RunUpdate(NamedTuple):
    """Progress report of an active run.

    Attributes:
      round: number of completed rounds.
      row: latest row of the run's `metrics.csv` if TensorBoard is to record it; otherwise empty.
      note: progress message while `autotune` times execution strategies, or a warning; otherwise empty.
      compiling: seconds that the run or its batch has spent on compiling.
      position: position in its batch of the run to which `row` belongs.
      resumes: whether the run continues from a checkpoint of this round.
      is_saved: whether the report only says that a new checkpoint has reached the sweep's folder.
    """

    round: int
    row: Mapping[str, Any] = {}
    note: str = ""
    compiling: float = 0.0
    position: int = 0
    resumes: bool = False
    is_saved: bool = False


class Outcome(NamedTuple):
    """Outcome of a run.

    Attributes:
      result: the result in a few words.
      texts: file name → content, for the files to write into the run's folder; empty if the run failed.
      files: path → digest, for each file from which the run's data or graph is read.
      reason: why the run failed; empty if it did not fail.
      trace: traceback of an error that is not the user's mistake; otherwise empty.
      trained: seconds of training; `None` if the run did not finish.
      is_postponed: whether storage or a worker has failed for that `reason`, and not the run itself.
      lacks_memory: whether the run has failed for lack of memory.
      has_runtime_error: whether XLA or a library below it, such as NCCL, has failed.
    """

    result: str
    texts: Mapping[str, str | bytes] = {}
    files: Mapping[str, str] = {}
    reason: str = ""
    trace: str = ""
    trained: float | None = None
    is_postponed: bool = False
    lacks_memory: bool = False
    has_runtime_error: bool = False

    def to_json(self) -> dict[str, Any]:
        """Return the outcome as JSON, in which it waits in a checkpoint for the rest of its batch."""
        files = {name: text if isinstance(text, bytes) else text.encode() for name, text in self.texts.items()}
        return self._asdict() | {"texts": {name: base64.b64encode(data).decode() for name, data in files.items()}}

    @classmethod
    def from_json(cls, values: dict[str, Any]) -> Outcome:
        """Invert `to_json`."""
        return cls(**values)._replace(texts={name: base64.b64decode(text) for name, text in values["texts"].items()})


def failed_outcome(error: Exception) -> Outcome:
    """Make the outcome of a run that could not be executed because of an error."""
    reason = describe_failure(error)
    if is_shortage(error):
        return Outcome(f"postponed: {SHORTAGE}", reason=SHORTAGE, is_postponed=True, lacks_memory=True)
    if is_transient(error):
        return Outcome(f"postponed: {reason}", reason=reason, is_postponed=True)
    trace = "" if isinstance(error, InputError) else "".join(traceback.format_exception(error))
    outcome = Outcome(f"failed: {reason}", reason=reason, trace=trace)
    # The fast path of `jax.jit` reports the failure of an execution as a plain `ValueError`.
    has_runtime_error = isinstance(error, jax.errors.JaxRuntimeError) or type(error) is ValueError
    return outcome._replace(lacks_memory=is_out_of_memory(error), has_runtime_error=has_runtime_error)


def describe_failure(error: Exception) -> str:
    """Return the message of an error in one line."""
    text = " ".join(str(error).split()) or type(error).__name__
    return f"error: {text}" if text[0] in "=+-@" else text  # so that spreadsheets do not see a formula
