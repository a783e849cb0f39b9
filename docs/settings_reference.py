"""Hook of MkDocs: fill reference/settings.md with tables that are made from the fields of the settings."""

import re

from ddjax.cli.features import FeatureSettings
from ddjax.cli.plots import PlotSettings
from ddjax.cli.predict import PredictSettings
from ddjax.cli.report import ReportSettings
from ddjax.experiments import Settings
from ddjax.experiments.benchmarks.settings import BenchmarkSettings
from ddjax.experiments.options.fields import builtin_fields
from ddjax.experiments.options.resolution import used_by
from ddjax.experiments.studies.settings import StudySettings
from ddjax.experiments.sweeps.plan import SweepSettings
from ddjax.experiments.sweeps.recommendation import Limits

MARKER = "<!-- settings -->"
# Command → the class of its own settings, and a sentence about the flags that it shares with another command.
COMMANDS = {
    "train": (Settings, ""),
    "sweep": (SweepSettings, "A sweep also takes the settings of `ddjax train`, most of them as lists."),
    "report": (ReportSettings, ""),
    "plots": (PlotSettings, ""),
    "predict": (PredictSettings, ""),
    "advise": (Limits, "The command also takes the settings of `ddjax sweep`, with the defaults of its search."),
    "convergence": (StudySettings, "A study also takes lists of the settings of `ddjax train`, with other defaults."),
    "features": (FeatureSettings, "The command also takes the settings with which `ddjax train` reads a dataset."),
    "benchmark": (BenchmarkSettings, ""),
}


def escape_markdown(text):
    """Escape the characters that Markdown would interpret, except within backticks."""
    return re.sub(r"(`[^`]*`)|[|*<\[\]]", lambda match: match[1] or f"&#{ord(match[0])};", text)


def format_row(field, in_run):
    """Return the table row of a setting; `in_run` says whether it is a setting of `ddjax train`."""
    default = str(field.default).lower() if field.kind is bool else field.default
    text = escape_markdown(field.help + field.choices + (used_by(field) if in_run else ""))
    unit = f" ({field.unit})" if field.unit else ""
    return f"| `--{field.flag}`{unit} | {'' if default in ('', ()) else f'`{default}`'} | {text} |"


def settings_tables():
    """Return a section of Markdown for each command, with a table for each group of its settings."""
    lines = []
    for command, (settings, note) in COMMANDS.items():
        sections = {}
        for field in builtin_fields(settings).values():
            sections.setdefault(field.section, []).append(format_row(field, settings is Settings))
        lines += [f"## ddjax {command}", "", note, ""]
        for title, rows in sections.items():
            lines += [f"### {title}", ""] * (len(sections) > 1)
            lines += ["| flag | default | meaning |", "|---|---|---|", *rows, ""]
    return "\n".join(lines)


def on_page_markdown(markdown, **_):
    return markdown.replace(MARKER, settings_tables()) if MARKER in markdown else markdown
