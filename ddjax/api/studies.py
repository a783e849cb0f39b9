"""The function `ddjax.convergence`."""

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ddjax.api.functions import _refuse_without_folder, _Reporter, _save_on_signals
from ddjax.api.translation import errors_in_keywords, read_keywords
from ddjax.errors import InputError
from ddjax.reports.study import Study
from ddjax.reports.study_page import write_study
from ddjax.settings.keywords import include_named_files
from ddjax.settings.request import read_with_presets
from ddjax.studies.device_loss import DeviceLoss, convert_device_loss
from ddjax.studies.rules import read_rule, takes_rule
from ddjax.studies.running import execute_study, prepare_study
from ddjax.studies.settings import StudySettings, study_fields
from ddjax.sweeps.context import open_sweep


def convergence(*, loss: DeviceLoss | None = None, verbose: bool = True, **settings: Any) -> Study:
    """Measure how fast algorithms minimize an objective, as the command `ddjax convergence` does.

    The keywords are those of `sweep`, with lists and Python objects, and the settings of a study. With `target_error`
    and without `learning_rate`, each run searches the step size with which it reaches the target at the lowest `cost`,
    and then stays there. By default, 16 devices with linear models use full-batch gradients. Files are written only if
    you set `output_dir`; repeating the call then continues the study.

    The learning rate and an algorithm's other real-valued settings also take a range such as `"0.01:1"`, which is tuned
    together with the step size, or a formula of `L`, `mu`, `L_global`, `mu_global`, `gap`, `N`, `P` and `omega`. A
    formula is a text such as `"sqrt(mu/L)"`, or a function whose parameters have these names.

    Args:
      loss: your own loss for each device, which replaces `dataset`, `models` and `devices`.
      verbose: whether to print the objective, its constants and the progress.
      **settings: the settings; `flagfile` reads more settings from a flag file.

    Returns:
      A `Study`, with DataFrames and methods for tables and figures. With `shard`, the result is `None` while other
        shards have runs left.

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
        remedy = ", or declare the loss with finite_sum=True" if twice[0] == "batch_size" else ""
        raise InputError(f"loss determines {twice[0]}; leave {twice[0]} out{remedy}")
    folder = settings.get("output_dir")
    saving = _save_on_signals("ddjax.convergence", verbose)
    with saving, errors_in_keywords(settings), tempfile.TemporaryDirectory(prefix="ddjax-") as temporary:
        include_named_files(settings)  # they may add settings
        keywords = _read_rules(settings) | implied | {"output_dir": folder or temporary}
        request = read_with_presets(lambda: read_keywords(keywords, sweeping=True, fields=study_fields), {})
        if not folder:
            _refuse_without_folder(request)
        with open_sweep(request, _Reporter(verbose, "ddjax.convergence")) as (request, context):
            path = Path(request.values["output_dir"]).expanduser()
            request = prepare_study(request, path, context.reporter)
            curves, summary, _ = execute_study(request, path, context)
            if folder and curves:
                write_study(path, curves, summary, request.take(StudySettings))
        return Study(curves, request.take(StudySettings), summary) if curves else None  # type: ignore[return-value]


def _read_rules(value: Any, name: str = "grid") -> Any:
    """Convert the formulas and ranges among keywords, also within their lists, grids and exclusions."""
    if name in ("grid", "exclude") and isinstance(value, Mapping):
        return {key: _read_rules(item, key) for key, item in value.items()}
    if (name in ("grid", "exclude") or takes_rule(name)) and type(value) in (list, tuple):
        return [_read_rules(item, name) for item in value]
    return read_rule(name, value) if takes_rule(name) else value
