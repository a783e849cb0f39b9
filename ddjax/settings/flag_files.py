"""Flag files, which hold command-line flags, comments that begin with `#` or `//`, and further `--flagfile`s.

ddjax does not use absl's reader of flag files, because that reader uses the encoding of the locale, and its error
messages do not name the line.
"""

import itertools
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from ddjax.backend.limits import MOST_FLAG_BYTES, MOST_FLAG_FILES, check_count
from ddjax.backend.text_files import read_text
from ddjax.errors import InputError, unknown_name_error
from ddjax.settings.fields import stored_name
from ddjax.settings.grids import list_assignments, split_grid
from ddjax.settings.presets import resolve_preset

PUBLISHED = Path(__file__).parents[1] / "cli" / "published"  # flag files of ddjax, which are found by name

_FLAG = re.compile(r"--?[^-=\s][^=\s]*(=.*)?", re.DOTALL)
_NAMES = ("--flagfile", "-flagfile")
# A quote opens only where a word or a part of it begins: `driver's age` has none.
_PARTS = re.compile(
    r"""
    (?<!\w)(?:'(?P<literal>[^']*)' | "(?P<quoted>[^"]*)" | [“„](?P<curly>[^”“]*)[”“] | ‘(?P<single>[^’]*)’)
    | (?P<unclosed>(?<!\w)['"“„‘])
    | (?P<comment>\s(?:\#|//).*)
    | (?P<next>\s+(?=['"“]?(?:--[a-zA-Z]|[-–—]+[a-zA-Z]\w*=)))
    | \\(?P<escaped>[ '"$](?!-))
    | (?P<plain>[^\s'"“„‘\\]+|.)
    """,
    re.VERBOSE,
)
_VARIABLE = re.compile(r"\$(?:([a-zA-Z_]\w*)|\{(\w+)\}|\()")
_CONTINUED = re.compile(r"\\$|\s[\^`]$")  # as shells, cmd.exe and PowerShell continue a line


def expand_flag_files(arguments: Sequence[str]) -> list[str]:
    """Replace each `--flagfile=FILE` among the arguments of a command with the flags in the file.

    Raises:
      InputError: a file cannot be read or includes itself, one of its lines is not a flag, or the files exceed the
        limits on their number or size.
    """
    return [*map(_by_stored_name, _expand_arguments(arguments, (), []))]


def included_files(arguments: Sequence[str]) -> list[str]:
    """List the `--include` files in the arguments and in their flag files, without parsing the other flags."""
    files: list[str] = []
    remainder = itertools.takewhile(lambda argument: argument != "--", expand_flag_files(arguments))
    for argument in remainder:
        flag, equals, value = argument.partition("=")
        if flag in ("--include", "-include"):
            files += [value] if equals else itertools.islice(remainder, 1)
    return files


def _by_stored_name(argument: str) -> str:
    """Replace the flag name in an argument like `--byzantine=flip:0.2` by the setting's name in `config.json`."""
    return re.sub(r"^(--?)(\w+)(?==|$)", lambda flag: flag[1] + stored_name(flag[2]), argument)


def names_in_files(arguments: Sequence[str]) -> frozenset[str]:
    """Return the names of the flags that are set in flag files but not on the command line itself."""
    return frozenset(_count_flags(expand_flag_files(arguments)).keys() - _count_flags(arguments).keys())


def inherited_flags(arguments: Sequence[str]) -> frozenset[str]:
    """Return the names of the flags from flag files that are allowed to have no effect.

    If the command line overrides any flag of a flag file, the result contains all flags that are set only in flag
    files. Otherwise, the result is empty. For example, a user who overrides a file's algorithm no longer wants the
    settings of that algorithm.
    """
    line_names = _count_flags(arguments)
    replaced = (_count_flags(expand_flag_files(arguments)) - line_names).keys() & line_names.keys()
    return names_in_files(arguments) if replaced else frozenset()


def _count_flags(arguments: Sequence[str]) -> Counter[str]:
    """Count how often each setting is given, as a flag or within a grid."""
    flags = list_assignments(arguments)
    in_grids = [name for flag, text in flags if flag == "grid" for name, _ in split_grid(text)]
    return Counter([name for name, _ in flags] + in_grids)


def bundled_flag_files() -> list[str]:
    """Return the names of the flag files that ship with ddjax, such as `ring16`."""
    return sorted(path.stem for path in PUBLISHED.glob("*.flags"))


def _expand_arguments(arguments: Sequence[str], parents: tuple[Path, ...], sizes: list[int]) -> Iterator[str]:
    remainder = iter(arguments)
    for argument in remainder:
        name, equals, value = argument.partition("=")
        if argument == "--":
            yield argument
            yield from remainder
        elif name in _NAMES:
            yield from _read_flags(value if equals else next(remainder, ""), parents, sizes)
        else:
            yield argument


def _read_flags(name: str, parents: tuple[Path, ...], sizes: list[int]) -> Iterator[str]:
    """Yield the flags of a file; `parents` holds the files that include it, and `sizes` the lengths of all so far."""
    name = name.strip()
    if not name:
        raise InputError("--flagfile needs a file, as in --flagfile=FILE")
    try:
        path = _find_flag_file(name, parents)
        path.stat()
        path = path.resolve()
    except (OSError, RuntimeError, ValueError) as error:
        if isinstance(error, FileNotFoundError) and not re.search(r"[/\\.]", name):
            raise unknown_name_error("flag file", name, bundled_flag_files()) from None
        reason = getattr(error, "strerror", None) or error
        raise InputError(f"flag file {name!r} cannot be read: {reason}") from None
    if path in parents:
        raise InputError(f"flag file {name!r} includes itself")
    text = read_text(str(path), "flag file", most=MOST_FLAG_BYTES, remedy="give fewer flags")
    sizes.append(len(text))
    check_count(len(sizes), MOST_FLAG_FILES, "flag files", "name each file only once")
    check_count(sum(sizes), MOST_FLAG_BYTES, "characters in flag files", "give fewer flags")
    flags = []
    for number, line in _logical_lines(text):
        try:
            flags += _split_flags(line)
        except InputError as error:
            raise InputError(f"flag file {name!r}, line {number}: {error}") from None
    if path.parent == PUBLISHED.resolve():
        flags = resolve_preset(f"--flagfile={path.stem}", flags)
    yield from _expand_arguments([_resolve_include(flag, path.parent) for flag in flags], (*parents, path), sizes)


def _resolve_include(flag: str, folder: Path) -> str:
    """Make the path in an `--include` flag point into `folder` if the file is there but not in the working directory.

    `folder` is the folder of the flag file that contains `flag`. Any other flag is returned unchanged.
    """
    name, _, file = flag.partition("=")
    sibling = os.path.join(folder, file)
    return f"{name}={sibling}" if name == "--include" and not os.path.exists(file) and os.path.isfile(sibling) else flag


def _find_flag_file(name: str, parents: tuple[Path, ...]) -> Path:
    """Find a flag file by trying `name` as a path, then beside the including file, then among ddjax's bundled files."""
    path = Path(name).expanduser()
    siblings = [parents[-1].parent / path] if parents else []
    for candidate in (path, Path(f"{path}.flags"), *siblings):
        if candidate.exists() and not candidate.is_dir():
            return candidate
    if path.name == name:
        published = PUBLISHED / f"{path.name.removesuffix('.flags')}.flags"
        if published.exists():
            return published
    return path


def _logical_lines(text: str) -> list[tuple[int, str]]:
    """Split a text into numbered lines; if a value continues on the next line, join the two lines."""
    lines: list[tuple[int, str]] = []
    continued = False
    for number, line in enumerate(re.split(r"\r\n|\r|\n", text), 1):
        line = line.strip()
        if line.startswith(("#", "//")):
            continue
        mark = _CONTINUED.search(line)
        part = line[: mark.start()] if mark else line
        if continued and not line.startswith("-"):
            lines[-1] = lines[-1][0], lines[-1][1] + part
        else:
            lines.append((number, part))
        continued = bool(mark)
    return lines


def _split_flags(line: str) -> list[str]:
    """Split a line into flags as a shell does, except that values may have spaces without quotes.

    Raises:
      InputError: a part of the line is not a flag, a quote is not closed, or a variable is not set.
    """
    flags = [""]
    for part in _PARTS.finditer(line.strip()):
        kind = part.lastgroup or ""
        text = part[part.lastgroup or 0]
        if kind == "comment":
            break
        if kind == "unclosed":
            raise InputError(f"the quote {text} is not closed")
        if kind == "next":
            flags.append("")
        else:
            flags[-1] += text if kind in ("literal", "single", "escaped") else _VARIABLE.sub(_environment_value, text)
    if flags == [""]:
        return []
    for flag in flags:
        if not _FLAG.fullmatch(flag):
            raise InputError(f"{flag!r} is not a flag; write --name=value")
        if flag in _NAMES:
            raise InputError("--flagfile needs a file, as in --flagfile=FILE")
    return flags


def _environment_value(variable: re.Match) -> str:
    """Return the value of an environment variable."""
    value = os.environ.get(variable[1] or variable[2] or "")
    if value is None:
        raise InputError(f"{variable[0]} is not an environment variable that is set; single quotes keep it as it is")
    return value
