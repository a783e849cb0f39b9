"""Parsing of the columns of a table as numbers, dates or texts."""

import datetime
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Column
from ddjax.data.tabular.table import Table, is_number
from ddjax.data.texts import Numbers, no_text, quote_text, read_numbers

MAX_CATEGORIES = 100  # of a column; one with more different texts probably holds names
# A number behind a currency sign or before a unit, such as `$5`, `5 kg` or `5%`.
_MEASURED = re.compile(r"([$€£¥₹₩₽]|[A-Z]{2,3}(?= ))? ?([-+−]?\d[\d.,'’ ]*?)( ?[^\d\s.,'’+−-]\D{0,11})?")
_YEAR, _MONTH, _DAY = r"(19|20)\d\d", "(0[1-9]|1[0-2])", r"(0[1-9]|[12]\d|3[01])"
# Dates and months that look like numbers: 20240131, 202401, 2024.01 and 01.2024.
_DIGITS = re.compile(rf"{_YEAR}{_MONTH}{_DAY}?|{_YEAR}\.{_MONTH}|{_MONTH}\.{_YEAR}")
# A time or a duration, such as 21:30, 18.00.00, 9:30 pm, 1:02:03.5 or 1 day, 2:03:04.
_TIME = re.compile(
    r"(?:(\d+) days?,? )?(\d{1,3})[:.h]([0-5]\d)(?:[:.]([0-5]\d(?:[.,]\d+)?))?(?: ?([ap])\.?m\.?)?", re.I
)
# Forms of dates, in which a space stands for all signs between numbers and words.
_DAYS = ("%d %m", "%m %d", "%d %b", "%b %d", "%d %B", "%B %d", "%b", "%B")
_FORMS = [
    date + time
    for date in (*(f"{day} {year}" for day in _DAYS for year in ("%Y", "%y")), "%Y %m %d", "%m %Y")
    for time in ("", " %H %M", " %H %M %S", " %H %M %S %f", " %I %M %p", " %I %M %S %p")
]
_ISO = "ISO8601"


class ParsedColumn(NamedTuple):
    """Column of a table, parsed as numbers, dates or texts.

    Attributes:
      kind: `numbers`, `dates` or `texts`.
      numbers: the numbers; dates are days since 1970-01-01.
      missing: whether each value is missing, `[M]` bool.
      note: remark for the user about how the column was parsed; empty if there is nothing unusual.
      unsure: a date whose day and month could be swapped, given as its row number and a text that states both
        interpretations; `None` if no date is ambiguous.
      form: format of the values, if they are not plain numbers. For dates, it is a `strptime` format or `ISO8601`. For
        times, and for numbers with a unit, it is a sample value with every digit replaced by 0, such as `00 kg`.
    """

    kind: str
    numbers: Numbers
    missing: np.ndarray
    note: str = ""
    unsure: tuple[int, str] | None = None
    form: str = ""


def parse_columns(table: Table, names: Sequence[str], target: str = "") -> dict[str, ParsedColumn]:
    """Decide for each column in `names` whether it holds numbers, dates or other texts.

    If the file format stores types, as Parquet does, numeric columns stay numbers. In such a format, categorical
    columns and columns of digit strings (such as postcodes) are treated as categories if they have few distinct values.
    Other texts are parsed as dates or as numbers with units where possible. If the decimal separator of a column is
    ambiguous, it is inferred from the other columns. For example, `1.234` is 1234 in a table that also contains `2,5`.

    Args:
      table: the table.
      names: names of the columns.
      target: name of the target column; its integer labels are not replaced by class names, even if the table stores
        such names.
    """
    parsed, columns = {}, {}
    for name in names:
        if (name == target or name not in table.classes) and (typed := _read_typed(table, name)):
            parsed[name] = typed
        elif _are_codes(table, name, texts := table.texts(name)):
            missing = no_text(texts)
            parsed[name] = ParsedColumn("texts", Numbers(np.zeros(len(texts)), missing, [], 0), missing)
        else:
            columns[name] = texts
    plain = {name: read_numbers(texts) for name, texts in columns.items()}
    dates = {name: _read_numeric_dates(name, texts, plain[name]) for name, texts in columns.items()}
    signs = {numbers.decimal for name, numbers in plain.items() if not numbers.strange and not dates[name]}
    signs = (signs | {column.numbers.decimal for column in parsed.values()}) - {""}
    parsed |= {name: dates[name] or _read_column(name, texts, plain[name], signs) for name, texts in columns.items()}
    return parsed


def parse_as_trained(table: Table, columns: Sequence[Column]) -> dict[str, ParsedColumn]:
    """Parse the columns of a new table in the same way as the columns of the training table."""
    parsed, written = {}, {}
    for column in columns:
        typed = None if column.name in table.classes else _read_typed(table, column.name)
        if column.kind != "number":
            missing = no_text(table.texts(column.name))
            parsed[column.name] = ParsedColumn("texts", Numbers(np.zeros(table.rows), missing, [], 0), missing)
        elif typed and (_is_date_form(column.form) if typed.kind == "dates" else not column.form):
            parsed[column.name] = typed
        else:
            written[column] = table.texts(column.name)
    plain = [read_numbers(texts) for column, texts in written.items() if not column.form]
    signs = {numbers.decimal for numbers in plain if not numbers.strange} - {""}
    shown = signs.pop() if len(signs) == 1 else ""
    usual = next((column.decimal for column in columns if column.decimal and not column.form), "")
    for column, texts in written.items():
        numbers = read_as_trained(texts, column.form, ("" if column.form else shown) or column.decimal or usual)
        parsed[column.name] = ParsedColumn("numbers", numbers, numbers.missing, form=column.form)
    return parsed


def _read_typed(table: Table, name: str) -> ParsedColumn | None:
    """Read the column `name` if the file stores it with a numeric or date type; otherwise, return `None`."""
    import pyarrow as pa

    column = table.data[name]
    if pa.types.is_timestamp(column.type) or pa.types.is_date(column.type):
        days = _count_days(column.to_numpy())
        return ParsedColumn("dates", Numbers(days, np.isnan(days), [], 0), np.isnan(days), _date_note(name), form=_ISO)
    if not (is_number(column.type) or pa.types.is_decimal(column.type)):
        return None
    integers = pa.types.is_integer(column.type)
    if integers or column.type in (pa.float16(), pa.float64()):
        values = column.to_numpy().astype(float, copy=False)
    else:  # through decimal digits, so that 0.1 in single precision is the number that a .csv has
        values = column.cast(pa.string()).cast(pa.float64()).to_numpy()
    missing = np.isnan(values)
    if integers and name in table.untyped and (values[~missing] >= 190001).all():  # may be dates, such as 20240131
        return None
    return ParsedColumn("numbers", Numbers(values, missing, [], 0, "" if integers else "."), missing)


def _are_codes(table: Table, name: str, texts: Sequence[str]) -> bool:
    """Return whether the values of a column are category codes, such as postcodes, rather than quantities.

    The column must come from a format that stores types and have few distinct values. It must also have a categorical
    type or hold only strings of digits.
    """
    import pyarrow as pa

    stored = table.data.field(name).type
    if name in table.untyped or len(codes := set(texts) - {""}) > min(MAX_CATEGORIES, len(texts) // 2):
        return False
    return pa.types.is_dictionary(stored) or name in table.classes or all(map(str.isdecimal, codes))


def _read_numeric_dates(name: str, texts: Sequence[str], numbers: Numbers) -> ParsedColumn | None:
    """Read a column of dates that look like numbers; return `None` for other columns."""
    missing = numbers.missing
    if missing.all() or not all(no or _DIGITS.fullmatch(text) for text, no in zip(texts, missing, strict=True)):
        return None
    if re.match(r"1\d\.", min(text for text, no in zip(texts, missing, strict=True) if not no)):  # prices near 10.2
        return None
    return _read_dates(name, [f"{text[:4]}-{text[4:]}" if len(text) == 6 else text for text in texts], numbers)


def _read_column(name: str, texts: Sequence[str], numbers: Numbers, signs: set[str]) -> ParsedColumn:
    note = ""
    joined = "".join(texts) if numbers.mostly and numbers.decimal != "." else ""
    if "." in joined or "," in joined:
        first = next(text for text in texts if "." in text or "," in text)
        if not numbers.decimal and len(signs) == 1:
            numbers = read_numbers(texts, *signs)
        if signs != {"."} or "," in first:
            note = f"column {name!r}: {first} is read as {numbers.values[texts.index(first)]:.10g}"
    if numbers.missing.all():  # also of texts such as `none`
        return ParsedColumn("texts", numbers, no_text(texts))
    if not numbers.strange:
        return ParsedColumn("numbers", numbers, numbers.missing, note)
    return _read_dates(name, texts, numbers) or _read_quantities(name, texts, numbers, signs)


def _read_dates(name: str, texts: Sequence[str], numbers: Numbers) -> ParsedColumn | None:
    """Parse a column as dates; return `None` unless more than half of its texts are dates in one common format."""
    present = [text for text, missing in zip(texts, numbers.missing, strict=True) if not missing]
    if ":" in present[0][:4]:  # a time of day, such as 10:11:12
        return None
    sample = [_without_signs(text) for text in present[:20]]
    forms = [form for form in _FORMS if 2 * sum(_matches_format(text, form) for text in sample) > len(sample)]
    if "." in present[0]:  # where people write points, the day comes first
        forms = [form for form in forms if not form.startswith("%m %d")]
    iso = present[0][:4].isdecimal()
    if not forms and not iso:
        return None
    import pandas as pd  # slow to import

    column = pd.Series(texts).mask(numbers.missing)
    plain = column.map({text: _without_signs(text) for text in set(present)}) if forms else column
    columns = [(plain, form) for form in forms]
    if iso:
        columns.insert(0, (column, _ISO))
    readings: list[np.ndarray] = []
    for dates, form in columns:
        readings.append(_days_since_epoch(dates, form))
        if form == _ISO and not np.isnan(readings[0][~numbers.missing]).any():
            break
    place = max(range(len(readings)), key=lambda place: np.isfinite(readings[place]).sum())
    best = readings[place]
    form = columns[place][1]
    strange = np.flatnonzero(np.isnan(best) & ~numbers.missing)
    if 2 * len(strange) >= len(present):
        return None
    unsure = None
    for days in readings:
        differ = np.flatnonzero((days != best) & np.isfinite(best) & np.isfinite(days))
        if len(differ) and np.isnan(days).sum() == np.isnan(best).sum():
            row = int(differ[0])
            meanings = (datetime.date(1970, 1, 1) + datetime.timedelta(read[row]) for read in (best, days))
            unsure = row, " or ".join(map(str, meanings))
    days_read = Numbers(best, numbers.missing, strange.tolist(), 0)
    return ParsedColumn("dates", days_read, numbers.missing, _date_note(name), unsure, form)


def _date_note(name: str) -> str:
    return f"column {name!r} holds dates, which become days since 1970-01-01"


def _is_date_form(form: str) -> bool:
    return form == _ISO or form.startswith("%")


def _count_days(times: np.ndarray) -> np.ndarray:
    """Convert an array of `datetime64` to days since 1970-01-01.

    The conversion uses microseconds, because nanosecond timestamps overflow in the year 2262.
    """
    return (times.astype("datetime64[us]") - np.datetime64(0, "us")) / np.timedelta64(1, "D")


def _days_since_epoch(dates: Any, form: str) -> np.ndarray:
    """Convert a pandas column of dates in the format `form` to days since 1970-01-01, `[M]`; other texts give NaN."""
    import pandas as pd

    read = pd.to_datetime(dates, format=form, errors="coerce", utc=True).dt.tz_localize(None)
    return _count_days(read.to_numpy())


def _without_signs(text: str) -> str:
    return re.sub(r"[^0-9A-Za-z]+", " ", text).strip()


def _matches_format(text: str, form: str) -> bool:
    if text.count(" ") != form.count(" "):  # quick to see
        return False
    try:
        return bool(datetime.datetime.strptime(text, form))
    except ValueError:
        return False


def _read_quantities(name: str, texts: Sequence[str], numbers: Numbers, signs: set[str]) -> ParsedColumn:
    """Read a column as times, or as numbers with a common unit; if that fails, keep it as texts or plain numbers."""
    present = list(dict.fromkeys(text for text, no in zip(texts, numbers.missing, strict=True) if not no))
    parts = {text: part for text in present if (part := _parse_quantity(text))}
    if len(parts) == len(present) and len({unit for _, unit in parts.values()}) == 1:
        plain = [parts[text][0] if text in parts else "" for text in texts]
        read = read_numbers(plain)
        if not read.decimal and len(signs) == 1:
            read = read_numbers(plain, *signs)
        if not read.strange:
            note = f"column {name!r}: {present[-1]!r} is read as {read.values[texts.index(present[-1])]:.10g}"
            return ParsedColumn("numbers", read, read.missing, note, form=re.sub(r"\d", "0", present[-1]))
    if numbers.mostly:
        return ParsedColumn("numbers", numbers, numbers.missing)
    forms = [re.sub(r"[\d.,]+", "0", text) for text in present]
    examples = " and ".join(map(quote_text, [*dict(zip(forms, present, strict=True)).values()][:2]))
    note = f"column {name!r} holds texts such as {examples}, which are not read as numbers or dates"
    return ParsedColumn(
        "texts", numbers, no_text(texts), note if 2 * sum("0" in form for form in forms) > len(forms) else ""
    )


def read_as_trained(texts: Sequence[str], form: str, sign: str) -> Numbers:
    """Parse new values of a numeric or date column in the format that the column had in training.

    New dates may have another format if that format is unambiguous. For example, if the training dates were written
    like 31/01/2024, the new date 2024-01-31 is accepted, and the ambiguous 01/02/2024 is read as 1 February.

    Args:
      texts: texts `[M]` that `clean_text` has normalized.
      form: format that the column had in training (see `ParsedColumn.form`).
      sign: decimal separator to assume if the texts are ambiguous; empty if it is unknown.
    """
    numbers = read_numbers(texts)
    if not numbers.missing.all() and _is_date_form(form):
        return _read_dates_as_trained(texts, form, numbers)
    if not form:
        return read_numbers(texts, sign) if sign and not numbers.decimal else numbers
    unit = (_parse_quantity(form) or ("", ()))[1]
    parts = {text: part[0] for text in set(texts) if (part := _parse_quantity(text)) and part[1] == unit}
    plain = [parts.get(text, "") for text in texts]
    read = read_numbers(plain)
    if sign and not read.decimal:
        read = read_numbers(plain, sign)
    strange = [row for row, text in enumerate(texts) if text not in parts and not numbers.missing[row]]
    return read._replace(missing=numbers.missing, strange=sorted([*read.strange, *strange]))


def _read_dates_as_trained(texts: Sequence[str], form: str, numbers: Numbers) -> Numbers:
    """Parse dates in the format `form` of the training dates; if that fails, infer their format from the texts."""
    import pandas as pd  # slow to import

    column = pd.Series(texts, dtype=object).mask(numbers.missing)
    days = _days_since_epoch(column if form == _ISO else column.map(_without_signs, na_action="ignore"), form)
    strange = np.flatnonzero(np.isnan(days) & ~numbers.missing).tolist()
    if strange:
        reading = _read_numeric_dates("", texts, numbers) or _read_dates("", texts, numbers)
        if reading and not reading.unsure:
            return reading.numbers
    return Numbers(days, numbers.missing, strange, 0)


def _parse_quantity(text: str) -> tuple[str, tuple] | None:
    """Split a text such as `5 kg` into its number and its unit; return `None` if the text has no such form.

    A time such as `1:30` becomes the number 1.5, whether it means hours and minutes or minutes and seconds.
    """
    if time := _TIME.fullmatch(text):
        day, hour, minute, second, half = time.groups("0")
        hours = int(hour)
        if half != "0":  # a 12-hour clock, on which 12 a.m. is midnight
            hours %= 12
            if half in "pP":
                hours += 12
        hours += 24 * int(day)
        number = hours + int(minute) / 60 + float(second.replace(",", ".")) / 3600
        return f"{number:.12f}", (second == "0", half == "0")
    measured = _MEASURED.fullmatch(text)
    return measured and (measured[2], (measured[1], measured[3]))
