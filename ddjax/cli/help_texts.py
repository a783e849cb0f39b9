"""Help texts of the commands, generated from the fields of settings classes.

The short help of each command is stored in `cli/help.json`. Generating it needs the registries, and so JAX.
"""

import re
import textwrap
from collections.abc import Iterable, Mapping

from ddjax.errors import unknown_name_error
from ddjax.settings.fields import ADDED_SECTION, Field, stored_name
from ddjax.settings.flag_files import PUBLISHED, bundled_flag_files
from ddjax.settings.usage import used_by

_EXAMPLE_ALGORITHMS = ["distillation", "student_distillation", "fedavg", "scaffold", "dsgd", "local"]
_FEW = 6  # `--help` shows all flags of a command that has at most this many


def full_help(summary: str, fields: Mapping[str, Field]) -> str:
    """Return the text of `--helpfull`: every flag with its help and its default, by section."""
    files = (
        f"--flagfile=FILE reads flags from a file. FILE can be a name in {PUBLISHED}: "
        f"{', '.join(bundled_flag_files())}."
    )
    return "\n\n".join([summary, textwrap.fill(files, 106), _by_section(fields.values())])


def main_help(summary: str, fields: Mapping[str, Field]) -> str:
    """Return the text of `--help`, which describes only the main settings and lists the sections of the full help.

    A setting also counts as a main setting if the user's code added it, or registered a new choice for it.

    Args:
      summary: what the command does, and an example.
      fields: flags of the command, by name.
    """
    if not fields:
        return summary
    main = [
        field
        for field in fields.values()
        if field.is_main or field.section.startswith(ADDED_SECTION) or (field.registry and field.registry.additions())
    ]
    main = main if main and len(fields) > _FEW else list(fields.values())
    width = max(len(field.flag) for field in main) + 6
    lines = [summary, ""]
    for field in main:
        text = field.help.partition(". ")[0].removesuffix(".") + "." + _brief_choices(field) + _format_default(field)
        lines.append(
            textwrap.fill(text, 110, initial_indent=f"  --{field.flag}".ljust(width), subsequent_indent=" " * width)
        )
    lines.append("")
    if len(main) < len(fields):
        titles = dict.fromkeys(_section_title(field) for field in fields.values())
        rest = (
            f"Most runs need no other settings; --helpfull shows all {len(fields)}. --help=NAME shows one setting, or "
            f"a section by a word of its title: {', '.join(titles)}."
        )
        lines.append(textwrap.fill(rest, 110))
    return "\n".join([*lines, "--flagfile=FILE reads flags from a file."])


def _brief_choices(field: Field) -> str:
    """Format the values that a flag accepts, for `--help`.

    A long list is cut to a few examples, unless it includes a component that the user registered.
    """
    if field.registry is None or field.registry.additions() or len(field.registry) <= 8:
        return field.choices
    first = [entry.name for entry in field.registry.summarize() if entry.usage == entry.name][:6]
    if field.name == "algorithm":
        first = _EXAMPLE_ALGORITHMS
    return f" For example {', '.join(first)}; --help={field.flag} lists all."


def help_on(topic: str, fields: Mapping[str, Field]) -> str:
    """Return the text of `--help=TOPIC`.

    Args:
      topic: name of a setting, or words of the title of a section.
      fields: flags of the command, by name.

    Raises:
      InputError: no setting and no section has this name.
    """
    words = _title_keywords(topic)
    members = [
        field
        for field in fields.values()
        if field.name == stored_name(topic.lower()) or (words and words <= _title_keywords(_section_title(field)))
    ]
    if not members:
        raise unknown_name_error(
            "section", topic, {word for field in fields.values() for word in _title_keywords(_section_title(field))}
        )
    return _by_section(members)


def _section_title(field: Field) -> str:
    return field.section.partition(" (")[0]


def _title_keywords(title: str) -> set[str]:
    """Return the words of a section title that `--help=TOPIC` can match."""
    return {*re.findall(r"[^\W_]+", title.lower())} - {"and", "for", "or", "other", "the", "to"}


def _format_default(field: Field) -> str:
    if field.default_text:
        return f" (default {field.default_text})"
    default = str(field.default).lower() if isinstance(field.default, bool) else field.default
    return f" (default {default})" if field.default not in ("", (), None, "None") else ""


def _by_section(fields: Iterable[Field]) -> str:
    """Return the full help of each flag in `fields`, grouped under section titles."""
    sections: dict[str, list[str]] = {}
    indent = " " * 6
    for field in fields:
        text = field.help + field.choices + used_by(field) + _format_default(field)
        sections.setdefault(field.section, [f"{field.section}:"]).extend(
            [
                f"  --{field.flag}" + (f" ({field.unit})" if field.unit else ""),
                textwrap.fill(text, 100, initial_indent=indent, subsequent_indent=indent),
            ]
        )
    return "\n\n".join("\n".join(lines) for lines in sections.values())
