"""Errors that a user can cause, and warnings to the user."""

import difflib
import math
import os
import sys
import traceback
import warnings
from collections.abc import Iterable, Sequence
from types import FrameType
from typing import Any

_CAUSES = (
    "a label or a token id beyond the model's range, NaN in the data or the weights, or a division by 0 in the loss"
)
# Packages that call ddjax on behalf of others: under a transformation such as `jax.grad`, or to start a thread.
_INTERMEDIARIES = {"jax", "ipykernel", *sys.stdlib_module_names}


class InputError(ValueError):
    """Invalid input from the user; the message says in one line what is wrong, what was given and what is accepted."""


class TrainingInterrupted(KeyboardInterrupt):
    """Ctrl-C has ended `ddjax.train` or `ddjax.sweep` before it was finished.

    Attributes:
      result: what the function would return for the work so far: the `TrainedRun` of the last completed round, or the
        table of a sweep's finished runs.
    """

    def __init__(self, message: str, result: Any):
        super().__init__(message)
        self.result = result

    def __reduce__(self) -> tuple:
        return type(self), (*self.args, self.result), vars(self)


class DivergedError(FloatingPointError):
    """Divergence of a run: a loss or soft decision is not finite, or a private loss far exceeds its initial value.

    Args:
      round: number of the round in which the run diverged, counted from 1.
      device: number of the device that diverged; the lowest number if several devices diverged.
      loss: private loss of this device, smoothed over its optimizer steps; NaN if a loss or soft decision is not
        finite.
      start: private loss of this device at the start of the run (see `simulation.divergence.DivergenceMonitor`).
      is_untrained: whether the loss was computed before the device's first step, as it always is in round 0.
      has_exploded: whether the distillation loss or the consensus estimates have diverged, and not the private loss.
      has_nan_targets: whether a consensus rule has computed NaN from finite soft decisions.
    """

    def __init__(
        self,
        round: int,
        device: int,
        loss: float = math.nan,
        start: float = math.nan,
        *,
        is_untrained: bool = False,
        has_exploded: bool = False,
        has_nan_targets: bool = False,
    ):
        is_untrained = is_untrained or not round
        self._takes_advice = not (is_untrained or has_nan_targets)
        if has_nan_targets:
            reason = (
                f"the consensus rule gave device {device} a target or weight that is NaN or infinite in round {round}, "
                f"where s.round is {round - 1}; mask each 0 / 0, and clip a compressed number before a logarithm or a "
                "power"
            )
        elif is_untrained:
            reason = f"a loss or soft decision of device {device} is not finite before any step; look for {_CAUSES}"
        elif has_exploded:
            reason = (
                f"the consensus estimates or the distillation loss of device {device} have exploded in round {round}"
            )
        elif math.isnan(loss):
            reason = f"a loss or soft decision of device {device} is no longer finite in round {round}"
        else:
            reason = (
                f"the private loss of device {device} is {loss:.3g} in round {round}, but was {start:.3g} at the start"
            )
        super().__init__(reason)
        self.round, self.device, self._reason = round, device, reason
        self.advise(["learning_rate"])

    def __reduce__(self) -> tuple:
        # By default, unpickling would pass the message to the constructor.
        return type(self), (self.round, self.device), vars(self) | {"args": self.args}

    def advise(self, settings: Sequence[str]) -> None:
        """Change the error message so that it suggests smaller values for the hyperparameters named in `settings`.

        If `settings` is empty, the message only says why the run counts as diverged.
        """
        if not self._takes_advice:
            return
        names = [name.replace("_", " ") for name in settings]
        listing = f"{', '.join(names[:-1])} or {names[-1]}" if len(names) > 1 else "".join(names)
        self.args = (f"{self._reason}; try a smaller {listing}" if names else self._reason,)


def warn_user(text: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning that points at the line from which the user has called ddjax."""
    current = sys._getframe()
    # The stack of a worker thread has no such line, but that of the thread that waits for the worker does.
    callers = map(_find_caller, (current, *sys._current_frames().values()))
    frame = next(filter(None, callers), current)
    module = frame.f_globals.get("__name__", "")
    registry = frame.f_globals.setdefault("__warningregistry__", {})  # Python's record of the warnings it has shown
    warnings.warn_explicit(text, category, frame.f_code.co_filename, frame.f_lineno, module, registry)


def _find_caller(innermost: FrameType) -> FrameType | None:
    """Return the user's frame from which a stack first enters ddjax, if there is one."""
    caller = None
    for frame, _ in reversed([*traceback.walk_stack(innermost)]):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package == "ddjax":
            return caller
        if package not in _INTERMEDIARIES:
            caller = frame
    return None


def missing_file_error(path: str) -> InputError:
    """Make the error for a missing file or a broken symbolic link."""
    full = os.path.expanduser(path)
    if os.path.islink(full):
        return InputError(f"{path!r} is a link to {os.readlink(full)!r}, which does not exist")
    return InputError(f"there is no file {path!r}")


def explain_long_path(path: Any, suffix_length: int = 0) -> str:
    """Return the end of an error message if Windows may have refused `path` with a suffix of this length."""
    if os.name != "nt" or not isinstance(path, str | os.PathLike):
        return ""
    if len(os.path.abspath(path)) + suffix_length < 248:  # the limit for folders
        return ""
    return "; Windows limits paths to 260 characters, so enable long paths, or work in a folder with a shorter path"


def changed_parameters_message(model: str) -> str:
    """Return the error message for a model whose frozen parameters have changed since the run began."""
    return f"the frozen parameters that model {model!r} loads have changed since the run began; restore the originals"


def unknown_name_error(kind: str, name: str, accepted: Iterable[str]) -> InputError:
    """Make the error for an unknown name; it suggests the most similar known name, if any is similar."""
    accepted = sorted({*accepted})
    matches = difflib.get_close_matches(name, accepted, n=1)
    hint = f"did you mean {matches[0]!r}? " if matches else ""
    return InputError(f"unknown {kind} {name!r}; {hint}accepted: {', '.join(accepted)}")


def check_number(
    name: str, value: Any, minimum: float = 0.0, maximum: float = math.inf, *, positive: bool = False
) -> None:
    """Reject a number that is out of bounds or NaN.

    Args:
      name: name of the setting, for the error message.
      value: value to check; only Python numbers are checked, so a learning-rate schedule or a JAX tracer is always
        accepted.
      minimum: lower bound, which is itself accepted unless `positive` is true.
      maximum: the largest accepted value.
      positive: whether the number must be greater than `minimum`.

    Raises:
      InputError: the number is out of bounds.
    """
    if not isinstance(value, int | float):
        return
    if not minimum <= value <= maximum or (positive and value == minimum):
        if maximum < math.inf:
            accepted = f"lie in {'(' if positive else '['}{minimum:g}, {maximum:g}]"
        else:
            accepted = "be positive" if positive and minimum == 0 else f"be at least {minimum:g}"
        raise InputError(f"{name} must {accepted}, got {value}")
