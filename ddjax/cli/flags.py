"""Parsing of command lines, with one flag per field of a settings class."""

import contextlib
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
from absl import flags

from ddjax.api.terminal import signals, streams
from ddjax.backend.commands import command_invocation, quote
from ddjax.cli.help_texts import full_help, help_on, main_help
from ddjax.errors import DivergedError, InputError, explain_long_path
from ddjax.registry import describe_overridden
from ddjax.settings.extensions import include_files
from ddjax.settings.fields import FLAG_NAMES, USUAL_ELSEWHERE, Field, Sweep
from ddjax.settings.flag_files import expand_flag_files, included_files, inherited_flags, names_in_files
from ddjax.settings.formulas import mentions_devices
from ddjax.settings.grids import collect_grids, list_assignments
from ddjax.settings.parameters import describe_undeclared_argument
from ddjax.settings.parameters import setting_fields as fields_of
from ddjax.settings.request import GivenSettings, read_with_presets
from ddjax.settings.settings import Settings

_SWEEP_HINTS = (("Unknown command line flag 'resume'.*", "a sweep needs no --resume; the same command continues it"),)


def _reword_flag_error(message: str, fields: Mapping[str, Field]) -> str:
    """Make absl's error message plainer if a value has the wrong type, or a flag belongs to another command or tool."""
    unknown = re.match(r"Unknown command line flag '(\w+)'", message)
    if unknown and (remedy := describe_undeclared_argument(unknown[1])):
        return f"{unknown[0]}; {remedy}"
    if unknown and (usual := USUAL_ELSEWHERE.get(unknown[1])) in fields:
        return f"{unknown[0]}. Did you mean --{usual}?"
    for pattern, replacement in (
        (r"(--seeds=([\d,]+)): invalid literal.*", r"\1: must be a number of seeds; to list them, use --seed=\2"),
        ("invalid literal for int.*", "must be a whole number"),
        ("could not convert string to float.*", "must be a number"),
        (r"\('Non-boolean argument.*", "must be true or false"),
        ("Unknown command line flag 'label'.*", 'a label belongs in a grid, as in --grid="algorithm=dsgd label=Ours"'),
        (r"Unknown command line flag '(seeds|grid)'.*", rf"--\1 is a flag of {command_invocation('sweep')}"),
        *(_SWEEP_HINTS if "grid" in fields else ()),
    ):
        message = re.sub(pattern, replacement, message)
    return message


def _add_sweep_hint(message: str, fields: Mapping[str, Field], flag_values: Mapping[str, Any]) -> str:
    """Add a hint about `ddjax sweep` to an error if the flag got a list of values, which only a sweep accepts.

    Args:
      message: message of the error.
      fields: flags of the command, by name.
      flag_values: values of the flags that were given, by name.
    """
    for name, value in flag_values.items():
        single = fields[name].sweep is Sweep.LIST and fields[name] == fields_of(Settings).get(name)
        if single and re.search(r",\S", str(value)) and str(value) in message and not os.path.exists(str(value)):
            return f"{message}; for a list of values, use {command_invocation('sweep')} {quote(f'--{name}={value}')}"
    return message


def _expand_switches(arguments: Sequence[str], fields: Mapping[str, Field]) -> list[str]:
    """Expand a Boolean flag such as `--audit` to `--audit=true`, because a sweep parses Boolean flags as strings."""
    switches = [name for name, field in fields.items() if field.default in ("True", "False")]
    values = {f"--{name}": f"--{name}=true" for name in switches}
    opposites = {f"--no{name}": f"--{name}=false" for name in switches}
    return [
        opposites.get(argument, values.get(argument, argument) if following.startswith("-") else argument)
        for argument, following in zip(arguments, [*arguments, "-"][1:], strict=True)
    ]


def _overridden_arguments(definitions: flags.FlagValues, arguments: Sequence[str]) -> list[str]:
    """List the command-line arguments whose values a later `--flagfile` overrides."""
    last = dict(argument.lstrip("-").partition("=")[::2] for argument in arguments if re.match("-.*=", argument))
    return [
        f"--{name}={text}"
        for name, text in last.items()
        if name in definitions
        and not isinstance(definitions[name].value, list)
        and str(definitions[name].parser.parse(text)) != str(definitions[name].value)  # NaN differs from itself
    ]


class _NumberOrFormula(flags.ArgumentParser):
    """Parses a number as absl does, and passes on a formula in `N`."""

    def __init__(self, kind: type):
        self._parser = flags.IntegerParser() if kind is int else flags.FloatParser()

    def parse(self, argument: Any) -> Any:
        return argument if mentions_devices(argument) else self._parser.parse(argument)


def parse_command_line(fields: Mapping[str, Field], argv: Sequence[str]) -> GivenSettings:
    """Read a command line and the files that its `--flagfile=FILE` arguments name.

    Args:
      fields: flags of the command, by name.
      argv: name of the script, then its arguments.

    Raises:
      InputError: a flag is unknown, a value is not accepted, or a file cannot be read.
    """
    definitions = flags.FlagValues()
    define: dict[type, Callable] = {
        str: flags.DEFINE_string,
        int: flags.DEFINE_integer,
        float: flags.DEFINE_float,
        bool: flags.DEFINE_boolean,
        tuple: flags.DEFINE_multi_string,
        object: flags.DEFINE_string,
    }
    for name, field in fields.items():
        default = field.default
        if field.kind is tuple:
            default = list(default)
        elif field.kind is object:
            default = None  # absl takes a string here; the field's own default is filled in after parsing
        if field.takes_formula:
            flags.DEFINE(
                _NumberOrFormula(field.kind), name, default, field.help, definitions, flags.ArgumentSerializer()
            )
        else:
            define[field.kind](name, default, field.help, flag_values=definitions)
    expanded = _expand_switches(expand_flag_files(argv[1:]), fields)
    try:
        arguments = definitions([*argv[:1], *expanded])[1:]
    except flags.Error as error:
        flag = re.match(r"flag --(\w+)=(.*?): ", str(error), re.DOTALL)
        raise InputError(
            _add_sweep_hint(_reword_flag_error(str(error), fields), fields, {flag[1]: flag[2]} if flag else {})
        ) from None
    values = {
        name: tuple(definitions[name].value or ()) if field.kind is tuple else definitions[name].value
        for name, field in fields.items()
    }
    present = frozenset(name for name in fields if definitions[name].present)
    for name in (name for name, field in fields.items() if field.kind is object):
        values[name] = fields[name].parse(str(values[name])) if name in present else fields[name].default
    if replaced := _overridden_arguments(definitions, argv[1:]):
        print(f"note: --flagfile comes after {' '.join(replaced)}, and overrides it", file=sys.stderr)
    listed = [name for name, field in fields_of(Settings).items() if field.sweep is Sweep.LIST]
    grids = collect_grids(list_assignments(expanded), fields, listed)
    return GivenSettings(values, present, arguments, inherited_flags(argv[1:]), names_in_files(argv[1:]), grids=grids)


def run_with_flags(
    body: Callable[[GivenSettings], int | None],
    fields: Mapping[str, Field] | Callable[[], Mapping[str, Field]],
    summary: str,
    argv: Sequence[str] | None = None,
    arguments: str = "",
    hint: str = "what was written is kept",
) -> int:
    """Parse a command line and pass the result to `body`.

    Args:
      body: function that runs the command and returns its exit code, or `None` for 0.
      fields: flags of the command, by name; or a function that returns them, if the user's `--include` files can add
        flags.
      summary: start of `--help`: what the command does, and an example.
      argv: name of the script, then its arguments; `None` for the command line of the process.
      arguments: names of the positional arguments; empty if the command takes none.
      hint: end of the message that is printed after an interruption; it says what was saved and how to continue.

    Returns:
      The exit code: 0 for success, 2 for a user's mistake, a file error or too little memory, 3 for a run that
      diverged, and 128 + `n` after signal number `n`. Each of these failures prints one line. A failure to write to
      stdout or stderr does not stop the command.
    """
    list_fields = fields if callable(fields) else lambda: fields
    line = list(sys.argv if argv is None else argv)
    script = Path(line[0]).name
    with streams.tolerate_output_errors(script):
        try:
            with signals.handle_signals(script, argv is None):
                if "include" in list_fields():
                    include_files(included_files(line[1:]))
                accepted = list_fields()
                if text := _requested_help(line[1:], accepted, summary, arguments):
                    print(text)
                    return 0
                command_line = _read_command_line(line, accepted, arguments)
                with _explain_flags(line, accepted, command_line):
                    return body(command_line) or 0
        except BaseException as error:
            if not (failure := _describe_failure(error, hint)):
                raise
            return _print_error(script, *failure)


def _read_command_line(argv: Sequence[str], fields: Mapping[str, Field], arguments: str) -> GivenSettings:
    command_line = read_with_presets(lambda: parse_command_line(fields, argv), {})
    if names := describe_overridden():
        note = f"note: {names} of an included file replaces what ddjax has under this name"
        print(note, file=sys.stderr if arguments else sys.stdout, flush=True)  # stdout may be for results
    if command_line.arguments and not arguments:
        form = (
            'a grid needs quotes, as in --grid="algorithm=dsgd rounds=50"'
            if command_line.grids
            else "flags are written --name=value"
        )
        raise InputError(f"unexpected argument {command_line.arguments[0]!r}; {form}")
    return command_line


@contextlib.contextmanager
def _explain_flags(argv: Sequence[str], fields: Mapping[str, Field], command_line: GivenSettings) -> Iterator[None]:
    """Add to an `InputError` of the `with` block that a flag has a list of values, or comes from a file."""
    try:
        yield
    except InputError as error:
        flag_values = {name: command_line.values[name] for name in command_line.present}
        message = _add_sweep_hint(str(error), fields, flag_values)
        from_files = names_in_files(argv[1:]) & flag_values.keys()
        named = [name for name in from_files if f"--{name}={flag_values[name]}" in message]
        raise InputError(message + "".join(f"; a flag file sets --{name}" for name in named)) from None


def _requested_help(argv: Sequence[str], fields: Mapping[str, Field], summary: str, arguments: str) -> str:
    """Return the help that a command line asks for; empty if it asks for none."""
    for argument, following in zip(argv, [*argv, "-"][1:], strict=True):
        flag, _, topic = argument.partition("=")
        if flag in ("--help", "-help", "-h", "--helpfull", "--helpshort"):
            if flag == "--helpfull":
                return full_help(summary, fields)
            if not (topic or arguments or following.startswith("-")):
                topic = following
            return help_on(topic, fields) if topic else main_help(summary, fields)
    return ""


def _describe_failure(error: BaseException, hint: str) -> tuple[object, int] | None:
    """Return the message and the exit code for an error; `None` if it needs a traceback."""
    if isinstance(error, DivergedError):
        return error, 3
    if isinstance(error, InputError | OSError | UnicodeError | MemoryError):
        return error, 2
    if isinstance(error, jax.errors.JaxRuntimeError) and "RESOURCE_EXHAUSTED" in str(error):
        return "out of memory; use fewer devices, a smaller model or a smaller reference set", 2
    if isinstance(error, signals.Interrupted):
        return f"{signals.describe_signal(error.number)}; {error.hint or hint}", 128 + error.number
    if isinstance(error, KeyboardInterrupt):
        return f"interrupted; {hint}", 130
    return None


def _print_error(script: str, message: object, code: int) -> int:
    if isinstance(message, OSError) and message.strerror:
        reason = message.strerror + explain_long_path(message.filename)
        if os.name == "nt" and isinstance(message, PermissionError):
            reason += "; close it if another program has it open"
        message = f"{message.filename!r}: {reason}" if message.filename else reason
    text = re.sub(r"(?<=--)\w+", lambda flag: FLAG_NAMES.get(flag[0], flag[0]), str(message))
    print(f"{script}: {one_line(text)}", file=sys.stderr)
    return code


def one_line(message: str) -> str:
    """Put an error message on one line, with unprintable characters such as tabs escaped as in Python."""
    joined = re.sub(r"\s*\n\s*", " ", message.strip())
    return "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in joined)
