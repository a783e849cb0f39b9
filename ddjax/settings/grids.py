"""Grids: parts of a sweep that override its shared settings, as in scikit-learn's `ParameterGrid`.

A formula in `N` is no part of a run's name, like the label of a grid. The run is then the run with its number, and two
curves that meet in a point share one execution.
"""

import contextlib
import difflib
import itertools
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.settings.fields import USUAL_ELSEWHERE, Field, stored_name
from ddjax.settings.formulas import mentions_devices

LABEL = "grid_label"  # the column that holds the label of a run's grid
FORMULAS = "setting_formulas"  # the column that holds the formulas in N from which the numbers of a run come
ANNOTATIONS = LABEL, FORMULAS  # they have no part in the name of a run
_WORD = re.compile(r"""(?:(?<==)"[^"]*"|(?<==)'[^']*'|,\s+(?![\w-]+=)|\S)+""")


class Grid(NamedTuple):
    """Part of a sweep.

    Attributes:
      lists: setting → the values that replace its shared values.
      label: title in tables and legends; may be empty.
      name: how messages refer to the grid; empty if the user did not write this grid.
      overridden: settings that the grid has lost to later flags; `algorithm` if such a flag has selected the grid.
      formulas: setting → its formula in `N`, at one point of the grid.
    """

    lists: Mapping[str, Sequence[Any]]
    label: str = ""
    name: str = ""
    overridden: tuple[str, ...] = ()
    formulas: Mapping[str, str] = {}


def split_list(values: str | Sequence[Any]) -> list[Any]:
    """Return the values of a setting in a sweep, which flags give as one text and keywords as a list."""
    return values.split(",") if isinstance(values, str) else [*values]


def split_formulas(values: str | Sequence[Any]) -> list[Any]:
    """Split a list as `split_list` does, but not within parentheses."""
    texts: list[Any] = []
    for text in split_list(values):
        is_open = texts and type(texts[-1]) is str and texts[-1].count("(") > texts[-1].count(")")
        texts.append(f"{texts.pop()},{text}" if is_open else text)
    return texts


def split_values(field: Field, values: str | Sequence[Any]) -> list[Any]:
    """Split the list of a setting, and keep the commas of its formulas."""
    may_have_formulas = field.takes_formula or field.kind is object or field.name == "topology"
    has_formulas = may_have_formulas and any(map(mentions_devices, split_list(values)))
    return split_formulas(values) if has_formulas else split_list(values)


def format_formulas(formulas: Mapping[str, str]) -> str:
    """Join setting → formula into the text of the column `FORMULAS`."""
    return "; ".join(f"{name}={text}" for name, text in formulas.items())


def parse_formulas(text: str | None) -> dict[str, str]:
    """Undo `format_formulas`."""
    return dict(part.partition("=")[::2] for part in text.split("; ")) if text else {}


def name_grid(number: int, settings: Mapping[str, Any]) -> str:
    """Return a name such as `grid 2 (fedavg)`."""
    hint = settings.get("label") or settings.get("algorithm")
    return f"grid {number} ({hint})" if isinstance(hint, str) else f"grid {number}"


@contextlib.contextmanager
def blaming(name: str) -> Iterator[None]:
    """Begin the message of an `InputError` with the name of a grid, unless that is empty."""
    try:
        yield
    except InputError as error:
        message = f"{name}: {error}" if name else str(error)
        error.args = (message,)
        raise


def _unquote(text: str) -> str:
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"" else text


def split_grid(text: str) -> list[tuple[str, str | None]]:
    """Split the text of a grid into names and values; a word without `=` has the value `None`."""
    pairs: list[tuple[str, str | None]] = []
    for word in _WORD.findall(_unquote(text.strip())):  # absl leaves the quotes of a flag file in place
        name, equals, value = word.partition("=")
        # A flag file removes the quotes of a label, so further words belong to it, unless they look like settings.
        if not equals and pairs and pairs[-1][0] == "label" and "_" not in word:
            pairs[-1] = "label", f"{pairs[-1][1]} {word}"
        else:
            pairs.append((stored_name(name.removeprefix("--")), _unquote(value) if equals else None))
    return pairs


def take_label(settings: dict[str, Any], accepted: Collection[str], listed: Collection[str]) -> str:
    """Remove the label from the settings of a grid, and check that all others are among those that can be `listed`."""
    label = None if "label" in listed else settings.pop("label", None)
    for name in settings:
        if name not in accepted:
            similar = difflib.get_close_matches(USUAL_ELSEWHERE.get(name, str(name)), ["label", *accepted], n=1)
            raise InputError(f"unknown setting {name!r}" + "".join(f"; did you mean {match!r}?" for match in similar))
        if name not in listed or name == "seed":
            raise InputError(f"{name} is the same for the whole sweep; give it outside of the grids")
    if isinstance(label, list | tuple) or str(label)[:1] in ("'", '"'):
        raise InputError(f"a label must be one text, whose quotes are closed; got {label!r}")
    return "" if label is None else " ".join(str(label).split())


def parse_grid(text: str, number: int, accepted: Collection[str], listed: Collection[str]) -> Grid:
    """Parse a text such as `algorithm=dsgd learning_rate=0.1,0.3`; raise `InputError` if it is malformed."""
    pairs = split_grid(text)
    settings: dict[str, Any] = dict(pairs)
    with blaming(title := name_grid(number, settings)):
        for place, (name, value) in enumerate(pairs):
            if name in dict(pairs[:place]):
                raise InputError(f"{name} is given twice")
            if value is None or (name != "label" and {*re.findall(r"[,;](\w+)=", value)} & {*accepted}):
                word = name if value is None else f"{name}={value}"
                raise InputError(f"write settings as NAME=VALUE, with spaces between them; got {word!r}")
        label = take_label(settings, accepted, listed)
    lists = {name: [*map(str.strip, value.removesuffix(",").split(","))] for name, value in settings.items()}
    return Grid(lists, label, title)


def list_assignments(arguments: Sequence[str]) -> list[tuple[str, str]]:
    """Return the names and values of the flags in a command line, in their order."""
    arguments = [*itertools.takewhile("--".__ne__, arguments)]
    parts = [
        (flag.lstrip("-").partition("="), following)
        for flag, following in itertools.pairwise([*arguments, ""])
        if flag.startswith("-")
    ]
    return [(stored_name(name), value if equals else following) for (name, equals, value), following in parts]


def is_excluded(name: str, lists: Mapping[str, Any], fields: Mapping[str, Field]) -> bool:
    """Return whether `lists` has only other values than the default for the alternative to a setting."""
    if (alternative := fields[name].excludes) not in lists:
        return False
    with contextlib.suppress(ValueError):  # reported when the values are parsed
        return float(fields[alternative].default) not in map(float, split_list(lists[alternative]))
    return False


def collect_grids(
    assignments: Iterable[tuple[str, Any]], accepted: Mapping[str, Field], listed: Collection[str]
) -> tuple[Grid, ...]:
    """Return the grids among the flags or keywords `assignments`, after applying the settings that follow each.

    A later `algorithm` selects grids, and an algorithm without a grid gets the shared settings. Any other later setting
    replaces the values of the grids. An empty text as a grid discards the grids before it.
    """
    if "grid" not in accepted or "grid" in listed:
        return ()
    written: list[tuple[Grid, dict[str, Any]]] = []
    for name, value in assignments:
        if name != "grid":
            for _, later in written:
                later[name] = value
        elif isinstance(value, Grid):
            written.append((value, {}))
        elif value.strip():
            written.append((parse_grid(value, len(written) + 1, accepted, listed), {}))
        else:
            written.clear()
    grids = []
    for grid, later in written:
        overridden = tuple(name for name in grid.lists if name in later or is_excluded(name, later, accepted))
        lists = {name: values for name, values in grid.lists.items() if name not in overridden}
        if "algorithm" in overridden:
            lists["algorithm"] = [name for name in split_list(later["algorithm"]) if name in grid.lists["algorithm"]]
        if all(lists.values()):
            grids.append(grid._replace(lists=lists, overridden=overridden))
    selection = split_list(written[0][1].get("algorithm", [])) if written else []
    covered = {name for grid in grids for name in grid.lists.get("algorithm", selection)}
    grids += [Grid({"algorithm": [name]}, overridden=("algorithm",)) for name in selection if name not in covered]
    order = {name: place for place, name in enumerate(selection)}
    return tuple(sorted(grids, key=lambda grid: order.get(grid.lists.get("algorithm", [""])[0], len(order))))


def describe_grids(grids: Sequence[Grid], shared: Collection[str]) -> Iterator[str]:
    """Yield notes on how the grids and the `shared` settings that the user gave have overridden each other."""
    overridden = dict.fromkeys(name for grid in grids for name in grid.overridden)
    if names := [f"--{name}" for name in overridden if name != "algorithm"]:
        yield f"note: these settings override the values in the grids, because they come later: {', '.join(names)}"
    if names := [grid.lists["algorithm"][0] for grid in grids if not grid.name]:
        yield f"note: these algorithms have no grid, and run with the shared settings: {', '.join(names)}"
    idle = [name for name in sorted(shared) if name not in overridden and all(name in grid.lists for grid in grids)]
    if grids and idle:
        yield f"not used, because every grid has its own value: {', '.join(f'--{name}' for name in idle)}"
