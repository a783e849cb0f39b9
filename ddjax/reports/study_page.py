"""The report of a study: its tables, its figures, and the page `summary.md`."""

import contextlib
import io
import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.errors import InputError
from ddjax.reports.figures.line_figure import fix_layout
from ddjax.reports.study import ERRORS, Study
from ddjax.storage.files import write_atomically
from ddjax.studies.curves import Curve
from ddjax.studies.figures import draw_study_figures
from ddjax.studies.settings import StudySettings
from ddjax.sweeps.tables import frame_to_csv
from ddjax.theory.wording import AT_REST, QUANTITIES, format_slope

# The console shows these quantities.
_SHOWN = "gradient_norm_sq_mean", "consensus_error", "disagreement", "distance_to_solution", "distance_to_optimum"
_FURTHER_ERRORS = ("suboptimality", "consensus_error", "disagreement", "distance_to_solution")
_FALLING = -0.1  # a log-log slope that counts as falling
_ABOUT_RATES = """\
A slope `r` *per round* stands for linear convergence like `exp(r t)`, and a slope `p` *as a power* stands for `t^p`.
An entry shows the law that fits better, and says *law unclear* if the other one fits nearly as well, as in a short or
noisy run. Fits leave out values at the level of rounding errors, and `summary.json` has their windows. Numbers are
means over seeds, and brackets hold 95 % t-intervals, which cover only the variation between seeds.

The gradient norm is that of the objective, and the local one belongs to each device's own loss and model. Figures show
geometric means over seeds. If a graph is time-varying, its spectral gap is an average over rounds."""
_ABOUT_THEORY = """\
Where theory predicts a law, the entry shows that one. Its slope holds once transients are over. *At most* marks an
upper bound; steeper slopes agree with it."""
_ABOUT_OWN_MODELS = """\
Without a common model, each device has its own gradient norm, and the table has their mean and their maximum. In
distillation, that gradient has the average soft decision z̄ as its target, and the local one has the device's own
target. Its consensus error concerns only the devices' estimates of z̄; the disagreement says how far their soft
decisions are from z̄. Distances are to the solution of the curve's own algorithm."""
_ABOUT_END_POINTS = """\
Let κ be a thousandth of the largest curvature. If the curvature along the gradient `g` were κ, the best step along `g`
would lower the loss by `‖g‖²/2κ`. A point is *undecided* if this is a thousandth of the loss or more. Most undecided
points are of this kind. Otherwise, a point is a *saddle* if the smallest curvature lies below −κ by more than its
uncertainty, and a step along the direction of smallest curvature lowers the loss by more than a thousandth. A point is
a *minimum* if the smallest curvature lies above −κ by more than its uncertainty, and no step along this direction
lowers the loss that much. All other points are undecided. The Hessian has an eigenvalue that differs from the smallest
curvature shown by at most the uncertainty."""


def write_study(folder: Path, curves: Sequence[Curve], summary: dict[str, Any], settings: StudySettings) -> None:
    """Write the tables, the figures and the page of a study."""
    study = Study(curves, settings, summary)
    cost = settings.cost
    figures = {}
    write_atomically(folder / "runs.csv", frame_to_csv(study.runs))
    exponents = study.exponents()
    write_atomically(folder / "exponents.csv", frame_to_csv(exponents))
    write_atomically(folder / "table.tex", study.latex())
    for name in [study._error] if settings.target_error or cost == "rounds" else ERRORS:
        with contextlib.suppress(InputError):  # no run has this error
            figures[f"{name}_vs_{cost}"] = study.figure(name)
    result = cost if settings.target_error else study._error
    figures |= {f"{result}_vs_{x}": study.scaling_figure(x) for x in exponents["against"].unique()}
    if not settings.target_error:
        figures |= {name: figure for name, _, figure in draw_study_figures(curves, summary)}
    _write_page(folder, summary, _write_figures(folder, figures), repr(study))


def _write_figures(folder: Path, figures: Mapping[str, Any]) -> dict[str, str]:
    """Save each figure under its name, as PNG and PDF; return name → caption."""
    for name, figure in figures.items():
        fix_layout(figure)
        for extension in ("png", "pdf"):
            content = io.BytesIO()
            figure.savefig(content, format=extension, dpi=200)
            write_atomically(folder / f"{name}.{extension}", content.getvalue())
    return {name: figure.caption for name, figure in figures.items()}


def describe_curve(curve: dict[str, Any]) -> str:
    """Describe the final values and the convergence rates of one configuration in a few lines, for the console."""
    lines = [f"{curve['label']}: {_describe_outcome(curve)}, after {curve['flags']['rounds']:,} rounds"]
    for name in _SHOWN:
        if final := _format_final(curve, name):
            predicted = name == "distance_to_solution" and "predicted_distance" in curve and not curve["reached"]
            prediction = f" (predicted {_mean(curve['predicted_distance']):.2e})" if predicted else ""
            slope = format_slope(curve, name)
            end = slope if slope in ("", "at rest") else f"slope {slope}"
            is_of_estimates = name == "consensus_error" and _format_final(curve, "disagreement")
            label = "consensus error of the estimates" if is_of_estimates else _short_label(name)
            lines.append(f"  {label:<36}{', '.join(filter(None, [final + prediction, end]))}")
    return "\n".join([*lines, *(f"  {text}" for text in _explain_missed_slopes(curve))])


def _explain_missed_slopes(curve: dict[str, Any]) -> list[str]:
    """Return a sentence for each slope that misses the theory's by over a quarter, with the likely cause."""
    sentences = []
    for name, law in curve["theory"].items():
        fits = curve["slopes"].get(name, {})
        if name not in _SHOWN or not (fit := fits.get(law["scale"])):
            continue
        excess = fit["value"] - law["value"]
        if (excess if law["bound"] else abs(excess)) <= max(
            abs(law["value"]) / 4, AT_REST * (law["scale"] == "log-log")
        ):
            continue
        late = fits["log-log, late"] if law["scale"] == "log-log" else None
        if _mean(curve["final"][name]) < 100 * curve["floors"][name]:
            cause = "its values are near the level of rounding errors"
        elif late and abs(late["value"] - law["value"]) < 0.9 * abs(excess):
            cause = f"transients are not over, since the last rounds have the slope {late['value']:.2f}; raise --rounds"
        else:
            cause = "the theory holds only after transients, and for a smooth loss with small enough steps"
        sentences.append(f"The slope of the {_short_label(name)} misses the theory's, perhaps because {cause}.")
    return sentences


def _mean(values: Sequence[float]) -> float:
    return float(np.mean(values))


def _format_slope_range(slopes: Sequence[float]) -> str:
    """Format the first and the last slope as a range, or as one number if they round to the same text."""
    return " to ".join(
        dict.fromkeys(
            f"{value:.2f}" if abs(value) > 0.1 else f"{value:.2e}" for value in slopes[:: max(len(slopes) - 1, 1)]
        )
    )


def _short_label(name: str) -> str:
    """Return the label of a measured quantity without qualifiers such as `mean over devices`."""
    return QUANTITIES[name].split(",")[0]


def _format_number(value: float | None, number_format: str = ".2e") -> str:
    return f"{value:{number_format}}" if value is not None and math.isfinite(value) else ""


def _format_final(curve: dict[str, Any], name: str) -> str:
    value = _mean(curve["final"][name])
    floor = curve.get("floors", {}).get(name, 0)
    return f"below {floor:.0e}" if value < floor else _format_number(value)


def _describe_outcome(curve: dict[str, Any]) -> str:
    """Say in a few words how the runs of one configuration ended, such as `diverged` or `distance still falling`."""
    if not np.isfinite(curve["final"]["objective"]).all():
        return "diverged"
    distance = _mean(curve["final"]["distance_to_solution"])
    quantity = "distance" if curve["solved"] else "gradients"
    if curve["reached"]:
        return f"reaches the solution (to {curve['flags']['precision']})"
    if _mean(curve["final"]["distance_to_optimum"]) < 1e-8 * curve["results"][0].get("initial_distance", 0):
        return "reaches the optimum"
    if "predicted_distance" in curve and math.isclose(distance, _mean(curve["predicted_distance"]), rel_tol=0.01):
        return "rests at the predicted distance"
    if _mean(curve["final"]["gradient_norm_sq_max"]) < curve.get("floors", {}).get("gradient_norm_sq_max", 0):
        return f"gradients vanish (to {curve['flags']['precision']})"
    fits = curve["slopes"]["distance_to_solution" if curve["solved"] else "gradient_norm_sq_max"]
    available = [fit for fit in (fits["log-log"], fits["log-log, late"]) if fit]
    if available and all(fit["value"] < _FALLING for fit in available):
        return f"{quantity} still falling"
    if available and all(_falls_slowly(fit) for fit in available):
        return f"{quantity} falling slowly"
    return f"{quantity} not falling (no longer, or not yet)"


def _falls_slowly(fit: dict[str, Any]) -> bool:
    """Return whether a slope is too steep for a curve at rest, and its interval, if it has one, excludes 0."""
    return fit["value"] < -AT_REST and not (fit["high"] or math.nan) >= 0


def _escape(text: str) -> str:
    return re.sub(r"[|<*`\\]|\](?=\()", r"\\\g<0>", text)


def _markdown_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a Markdown table, omitting the columns that are empty in all rows."""
    columns = [index for index, _ in enumerate(head) if any(row[index] for row in rows)]
    rows = [[*map(_escape, row)] for row in rows]
    return [f"| {' | '.join(line[index] for index in columns)} |" for line in (head, ["---"] * len(head), *rows)] + [""]


def _write_page(folder: Path, summary: dict[str, Any], images: dict[str, str], results: str) -> None:
    """Write `summary.md`, with the text `results` at its top and the `images` (name → caption) at its end."""
    curves = summary["curves"]
    lines = [
        "# Convergence study",
        "",
        textwrap.indent(f"{summary['command']}\n\n{results}".rstrip(), "    "),
        "",
        *_final_values_section(curves),
        *_rates_section(curves),
    ]
    objectives = {curve["objective"]: curve["label"] for curve in curves[::-1] if curve.get("objective")}
    if objectives:
        lines += ["## Objectives", ""]
    for text, label in reversed(objectives.items()):
        heading = f"{label}\n" if len(objectives) > 1 else ""
        lines.append(textwrap.indent(f"{heading}{text}\n", "    "))
    if any(curve["endpoints"] for curve in curves):
        lines += ["## Classification of the final points", ""]
        head = ["curve", "verdicts", "smallest curvature of all points (± uncertainty)", "largest curvature"]
        head += ["lowest ratio of smallest to largest curvature at a point", "largest gradient norm", "mean loss"]
        head += ["largest decrease of the loss along the direction of smallest curvature"]
        lines += _markdown_table(head, [_endpoints_row(curve) for curve in curves if curve["endpoints"]])
        lines += [_ABOUT_END_POINTS, ""]
    lines += [part for name, caption in images.items() for part in (f"![{name}]({name}.png)", "", caption, "")]
    write_atomically(folder / "summary.md", "\n".join(lines))


def _final_values_section(curves: Sequence[dict[str, Any]]) -> list[str]:
    """Return the Markdown section that lists each configuration's measurements after the last round."""
    head = ["curve", "seeds", "rounds", "step size", "verdict", "squared gradient norm"]
    head += ["squared local gradient norm", *map(_short_label, _FURTHER_ERRORS), "predicted distance"]
    rows = []
    for curve in curves:
        step = _format_number(_mean([result["step_size"] for result in curve["results"]]), ".3g")
        rows.append([
            curve["label"],
            str(len(curve["seeds"])),
            f"{curve['flags']['rounds']:,}",
            step + (" (derived)" if "learning_rate" in curve["derived"] else ""),
            _describe_outcome(curve),
            " / ".join(dict.fromkeys(_format_final(curve, f"gradient_norm_sq_{name}") for name in ("mean", "max"))),
            *(_format_final(curve, name) for name in ("own_gradient_norm_sq_mean", *_FURTHER_ERRORS)),
            f"{round(_mean(curve['predicted_distance']), 12):.3g}" if "predicted_distance" in curve else "",
        ])  # fmt: skip
    return ["## Final values", "", *_markdown_table(head, rows)]


def _rates_section(curves: Sequence[dict[str, Any]]) -> list[str]:
    """Return the Markdown section that lists each configuration's fitted convergence rates."""
    head = ["curve", "squared gradient norm", "slopes of single devices, least to most steep", "averaged over rounds"]
    head += [*map(_short_label, _FURTHER_ERRORS), "spectral gap", "consensus factor of the graph, measured / theory"]
    rows = []
    for curve in curves:
        steep = sorted((value for seed in curve["slopes"]["of_devices"] for value in seed if value), reverse=True)
        gaps = curve["spectral_gap"]
        decay = curve["mixing_decay"]
        mixing = f"{decay:.4f} / {1 - gaps[0]:.4f}" if gaps and decay is not None else ""
        rows.append([
            curve["label"],
            format_slope(curve, "gradient_norm_sq_mean"),
            _format_slope_range(steep) if len({*steep}) > len(curve["seeds"]) else "",
            format_slope(curve, "gradient_norm_sq_running") if "gradient_norm_sq_running" in curve["theory"] else "",
            *(format_slope(curve, name) for name in _FURTHER_ERRORS),
            _format_number(_mean(gaps), ".4f") if gaps else "",
            mixing,
        ])  # fmt: skip
    notes = [_ABOUT_RATES, ""]
    if any(curve["theory"] for curve in curves):
        notes += [_ABOUT_THEORY, ""]
    for curve in curves:
        notes += [line for text in _explain_missed_slopes(curve) for line in (f"{_escape(curve['label'])}: {text}", "")]
    if not all(curve.get("objective") for curve in curves):
        notes += [_ABOUT_OWN_MODELS, ""]
    return ["## Rates", "", *_markdown_table(head, rows), *notes]


def _endpoints_row(curve: dict[str, Any]) -> list[str]:
    """Return the table row that summarizes the curvature of the loss at the final models of one configuration."""
    points = curve["endpoints"]
    verdicts = [point["verdict"] for point in points]
    lowest = min(points, key=lambda point: point["smallest"])
    return [
        curve["label"],
        ", ".join(f"{verdicts.count(kind)} {kind}" for kind in dict.fromkeys(verdicts)),
        f"{lowest['smallest']:.2e} (± {lowest['uncertainty']:.0e})",
        _format_number(max(point["largest"] for point in points)),
        f"{min(point['smallest'] / point['largest'] for point in points):.4f}",
        _format_number(max(point["gradient_norm"] for point in points)),
        _format_number(_mean([point["loss"] for point in points])),
        _format_number(max(point["escape"] for point in points)),
    ]
