"""The function `ddjax.convergence`."""

import contextlib
import tempfile
from pathlib import Path
from typing import Any

from ddjax.api.functions import _Reporter
from ddjax.api.translation import errors_in_keywords, read_keywords
from ddjax.backend.waits import observe_waits
from ddjax.cli.progress import WaitDisplay
from ddjax.errors import InputError
from ddjax.experiments.options.presets import read_with_presets
from ddjax.experiments.reports.study import Study, write_study
from ddjax.experiments.studies.device_loss import DeviceLoss, convert_device_loss
from ddjax.experiments.studies.running import execute_study, prepare_study
from ddjax.experiments.studies.settings import StudySettings, study_fields


def convergence(*, loss: DeviceLoss | None = None, verbose: bool = True, **settings: Any) -> Study:
    """Measure how fast algorithms minimize an objective, as the command `ddjax convergence` does.

    The keywords are those of `sweep`, with lists and Python objects, and the settings of a study. With `target_error`
    and without `learning_rate`, each run searches the step size with which its error stays below the target from the
    earliest round. By default, 16 devices with linear models use full-batch gradients. Files are written only if you
    set `output_dir`; repeating the call then continues the study.

    Args:
      loss: your own loss for each device, which replaces `dataset`, `models` and `devices`.
      verbose: whether to print the objective, its constants and the progress.
      **settings: the settings; `flagfile` reads more settings from a flag file.

    Returns:
      A `Study`, with DataFrames and methods for tables and figures.

    Raises:
      InputError: a setting is unsuitable, an algorithm has no model to measure, or the error needs an optimum that is
        not known.

    Examples:
      >>> study = ddjax.convergence(
      ...     algorithm="fedavg", dataset="quadratic:1:2:1:1", learning_rate=0.5, target_error=1e-6, verbose=False
      ... )
      >>> study.runs["rounds_to_target"].tolist()  # the suboptimality is ½ · 4⁻ᵗ
      [10]
    """
    implied = {} if loss is None else convert_device_loss(loss)
    if twice := sorted(implied.keys() & settings.keys()):
        raise InputError(f"loss determines {twice[0]}; leave {twice[0]} out")
    folder = settings.get("output_dir") or settings.pop("sweep_dir", None)
    waits = observe_waits(WaitDisplay()) if verbose else contextlib.nullcontext()
    with errors_in_keywords(), tempfile.TemporaryDirectory(prefix="ddjax-") as temporary, waits:
        path = Path(folder or temporary).expanduser()
        keywords, reporter = settings | implied | {"output_dir": path}, _Reporter(verbose, "ddjax.convergence")
        request = read_with_presets(lambda: read_keywords(keywords, sweeping=True, fields=study_fields), {})
        request = prepare_study(request, path, reporter)
        curves, summary, _ = execute_study(request, path, reporter)
        if folder:
            write_study(path, curves, summary, request.take(StudySettings))
        return Study(curves, request.take(StudySettings))
