"""Parsing of the columns of a table as numbers, dates or texts."""

import datetime
import itertools
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ddjax.data.dataset import Column
from ddjax.data.preprocessing.parallel import map_in_parallel
from ddjax.data.texts import Numbers, Texts, are_codes, differ_in_zeros, is_switch, no_text, quote_text, read_numbers
from ddjax.extensions.tables.string_columns import iterate_marked, read_number_column
from ddjax.extensions.tables.table import Table, is_number, is_string, to_strings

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
_FIRST_DOUBTFUL_DAY = (datetime.date(2041, 1, 1) - datetime.date(1970, 1, 1)).days  # of years with two digits
_SAMPLE = 500  # different texts that show the format of dates


class ParsedColumn(NamedTuple):
    """Column of a table, parsed as numbers, dates or texts.

    Attributes:
      kind: `numbers`, `dates` or `texts`.
      numbers: the numbers, and which values are missing; dates are days since 1970-01-01.
      note: remark for the user about how the column was parsed; empty if there is nothing unusual.
      unsure: a date whose century or order of day and month is open, as its row number and a text that states both
        interpretations; `None` if no date is ambiguous.
      form: format of the values, if they are not plain numbers. For dates, it is a `strptime` format or `ISO8601`. For
        times, and for numbers with a unit, it is the value 0 in that format, such as `0 kg`.
      texts: the texts, if that is the `kind`, or if a column that `is_written` has words among its first cells.
      is_written: whether the numbers were read from texts, whose meaning may depend on the other columns.
      sentinels: the numbers that `clean_columns` has made missing.
    """

    kind: str
    numbers: Numbers
    note: str = ""
    unsure: tuple[int, str] | None = None
    form: str = ""
    texts: Texts = Texts([], np.zeros(0, np.int32))
    is_written: bool = False
    sentinels: tuple[float, ...] = ()

    @classmethod
    def from_texts(cls, texts: Texts, note: str = "") -> ParsedColumn:
        """Describe a column that holds neither numbers nor dates."""
        missing = no_text(texts.distinct)[texts.codes]
        values = np.broadcast_to(np.nan, missing.shape)
        return cls("texts", Numbers(values, missing, ~missing, np.zeros_like(missing)), note, texts=texts)

    @property
    def missing(self) -> np.ndarray:
        """Whether each value is missing, `[M]` bool."""
        return self.numbers.missing

    @property
    def values(self) -> np.ndarray:
        """The numbers `[M]`, or the codes of the texts."""
        return self.texts.codes if self.kind == "texts" else self.numbers.values


def parse_columns(
    table: Table, names: Sequence[str], target: str = "", verbatim: Collection[str] = ()
) -> dict[str, ParsedColumn]:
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
      verbatim: names of the columns that are texts unless all their values are plainly numbers or dates.
    """

    def parse(name: str) -> ParsedColumn:
        if name == target and _has_padded_labels(table, name):
            return ParsedColumn.from_texts(table.encode(name))
        if (name == target or name not in table.classes) and (typed := _read_typed(table, name)):
            return typed
        if name not in table.untyped and _has_stored_codes(table, name, texts := table.encode(name)):
            return ParsedColumn.from_texts(texts)
        return _read_written(table, name)

    parsed = dict(zip(names, map_in_parallel(parse, names, table.rows), strict=True))
    plain = [column.numbers for column in parsed.values() if column.kind == "numbers"]
    signs = {numbers.decimal for numbers in plain if not numbers.strange.any()} - {""}
    completed = map_in_parallel(lambda name: _complete(table, name, parsed[name], signs), names, table.rows)
    parsed = dict(zip(names, completed, strict=True))
    for name in parsed.keys() & {*verbatim} - {target}:
        if parsed[name].numbers.strange.any() or parsed[name].unsure:
            parsed[name] = ParsedColumn.from_texts(table.encode(name))
    return parsed


def _has_padded_labels(table: Table, name: str) -> bool:
    is_written = is_string(table.data[name].type) and all(map(str.isdecimal, table.sample(name)))
    return is_written and differ_in_zeros(table.encode(name).distinct)


def parse_as_trained(table: Table, columns: Sequence[Column]) -> dict[str, ParsedColumn]:
    """Parse the columns of a new table in the same way as the columns of the training table."""

    def parse(column: Column) -> ParsedColumn:
        if column.kind != "number":
            return ParsedColumn.from_texts(table.encode(column.name))
        typed = None if column.name in table.classes else _read_typed(table, column.name)
        if typed and (_is_date_form(column.form) if typed.kind == "dates" else not column.form):
            return typed
        if not column.form:
            return ParsedColumn("numbers", _read_numbers(table, column.name), is_written=True)
        texts = table.encode(column.name)
        numbers = _read_as_trained(texts.distinct, column.form, column.decimal or usual)
        return ParsedColumn("numbers", numbers.take(texts.codes), form=column.form)

    usual = next((column.decimal for column in columns if column.decimal and not column.form), "")
    parsed = dict(zip(columns, map_in_parallel(parse, columns, table.rows), strict=True))
    written = {column: result.numbers for column, result in parsed.items() if result.is_written}
    signs = {numbers.decimal for numbers in written.values() if not numbers.strange.any()} - {""}
    shown = signs.pop() if len(signs) == 1 else ""
    for column, numbers in written.items():
        sign = shown or column.decimal or usual
        if sign and not numbers.decimal and any(iterate_marked(_as_strings(table, column.name))):
            parsed[column] = ParsedColumn("numbers", _read_numbers(table, column.name, sign))
    return {column.name: result for column, result in parsed.items()}


def _read_typed(table: Table, name: str) -> ParsedColumn | None:
    """Read the column `name` if the file stores it with a numeric or date type; otherwise, return `None`."""
    import pyarrow as pa

    column = table.data[name]
    if pa.types.is_timestamp(column.type) or pa.types.is_date(column.type):
        days = _count_days(column.to_numpy())
        return ParsedColumn("dates", Numbers.from_values(days), _date_note(name), form=_ISO)
    if not (is_number(column.type) or pa.types.is_decimal(column.type)):
        return None
    integers = pa.types.is_integer(column.type)
    if integers or column.type in (pa.float16(), pa.float64()):
        values = column.to_numpy().astype(float, copy=False)
    else:  # through decimal digits, so that 0.1 in single precision is the number that a .csv has
        values = column.cast(pa.string()).cast(pa.float64()).to_numpy()
    if integers and name in table.untyped and not (values < 190001).any():  # may be dates, such as 20240131
        return None
    return ParsedColumn("numbers", Numbers.from_values(values, "" if integers else "."))


def _has_stored_codes(table: Table, name: str, texts: Texts) -> bool:
    """Return whether a column of a format that stores types has category codes, such as postcodes.

    It must have few distinct values, and either a categorical type or only strings of digits.
    """
    if len(codes := {*texts.distinct} - {""}) > min(MAX_CATEGORIES, table.rows // 2):
        return False
    return table.declares_categories(name) or all(map(str.isdecimal, codes))


def _as_strings(table: Table, name: str) -> Any:
    import pyarrow as pa

    column = table.data[name]
    return (
        column
        if column.type in (pa.string(), pa.large_string())
        else pa.chunked_array([to_strings(table.encode(name))])
    )


def _read_numbers(table: Table, name: str, decimal: str = "") -> Numbers:
    return read_number_column(_as_strings(table, name), read_numbers(table.sample(name), decimal), decimal)


def _read_written(table: Table, name: str) -> ParsedColumn:
    """Read a column of texts as dates, or else as far as possible as numbers."""
    sample = table.sample(name)
    numbers = read_numbers(sample)
    present = [*itertools.compress(sample, ~numbers.missing)]
    may_be_dates = all(map(_DIGITS.fullmatch, present)) if numbers.mostly else _list_date_forms(present)
    if may_be_dates and (dates := _read_dates(name, table.encode(name))):
        return dates
    has_words = (numbers.strange != numbers.like).any()
    if has_words:
        texts = table.encode(name)
        return ParsedColumn("numbers", read_numbers(texts.distinct).take(texts.codes), texts=texts, is_written=True)
    return ParsedColumn("numbers", read_number_column(_as_strings(table, name), numbers), is_written=True)


def _complete(table: Table, name: str, column: ParsedColumn, signs: set[str]) -> ParsedColumn:
    """Finish a result of `_read_written`, given the decimal `signs` of all columns."""
    if not column.is_written:
        return column
    numbers = column.numbers
    note = ""
    if numbers.mostly and numbers.decimal != "." and (first := next(iterate_marked(_as_strings(table, name)), "")):
        if not numbers.decimal and len(signs) == 1:
            numbers = _read_numbers(table, name, *signs)
        if signs != {"."} or "," in first:
            note = f"column {name!r}: {first} is read as {read_numbers([first], numbers.decimal).values[0]:.10g}"
    if numbers.missing.all():  # also of texts such as `none`
        return ParsedColumn.from_texts(table.encode(name))
    if not numbers.strange.any():
        return ParsedColumn("numbers", numbers, note)
    texts = column.texts if column.texts.distinct else table.encode(name)
    return _read_quantities(name, texts, numbers, signs)


def _list_date_forms(texts: Sequence[str]) -> list[str]:
    """List the formats that the first of these texts may have, if they are dates."""
    if not texts or ":" in texts[0][:4]:  # a time of day, such as 10:11:12
        return []
    sample = [_without_signs(text) for text in texts[:20] if re.search(r"\d\d", text)]
    forms = [form for form in _FORMS if 2 * sum(_matches_format(text, form) for text in sample) > len(texts[:20])]
    if "." in texts[0]:  # where people write points, the day comes first
        forms = [form for form in forms if not form.startswith("%m %d")]
    return [_ISO, *forms] if texts[0][:4].isdecimal() else forms


def _read_dates(name: str, texts: Texts) -> ParsedColumn | None:
    """Parse a column as dates; return `None` unless more than half of its texts are dates in one common format."""
    written = texts.distinct
    sample = read_numbers(written[:_SAMPLE])
    if sample.mostly:
        present = [*itertools.compress(written, ~read_numbers(written).missing)]
        if not all(map(_DIGITS.fullmatch, present)) or re.match(r"1\d\.", min(present)):  # prices near 10.2
            return None
        written = [f"{text[:4]}-{text[4:]}" if len(text) == 6 and text.isdecimal() else text for text in written]
    forms = _list_date_forms([*itertools.compress(written, ~sample.missing)])
    if not forms:
        return None
    spread = written[:: len(written) // _SAMPLE + 1]
    matches = {form: np.isfinite(_days_since_epoch(spread, form)).sum() for form in forms}
    forms = [form for form in forms if matches[form] == max(matches.values())]
    readings = {form: _days_since_epoch(written, form) for form in (forms[:1] if _ISO in forms else forms)}
    form = max(readings, key=lambda form: np.isfinite(readings[form]).sum())
    best = readings[form]
    numbers = _mark_other_texts(best, written).take(texts.codes)
    if not numbers.mostly:
        return None
    unsure = None
    for days in readings.values():
        differ = (days != best) & np.isfinite(best) & np.isfinite(days)
        if differ.any() and np.isnan(days).sum() == np.isnan(best).sum():
            row = int(differ[texts.codes].argmax())
            meanings = (datetime.date(1970, 1, 1) + datetime.timedelta(read[texts.codes[row]]) for read in (best, days))
            unsure = row, " or ".join(map(str, meanings))
    if "%y" in form and (is_late := numbers.values >= _FIRST_DOUBTFUL_DAY).any():
        row = int(is_late.argmax())
        year = (datetime.date(1970, 1, 1) + datetime.timedelta(numbers.values[row])).year
        unsure = row, f"in {year - 100} or {year}"
    return ParsedColumn("dates", numbers, _date_note(name), unsure, form)


def _mark_other_texts(values: np.ndarray, texts: Sequence[str]) -> Numbers:
    """Say of each text whose value is NaN whether it is missing or strange."""
    failed = np.isnan(values)
    missing = failed.copy()
    missing[failed] = read_numbers([texts[place] for place in np.flatnonzero(failed).tolist()]).missing
    return Numbers(values, missing, failed & ~missing, np.zeros_like(failed))


def _date_note(name: str) -> str:
    return f"column {name!r} holds dates, which become days since 1970-01-01"


def _is_date_form(form: str) -> bool:
    return form == _ISO or form.startswith("%")


def _count_days(times: np.ndarray) -> np.ndarray:
    """Convert an array of `datetime64` to days since 1970-01-01.

    The conversion uses microseconds, because nanosecond timestamps overflow in the year 2262.
    """
    return (times.astype("datetime64[us]") - np.datetime64(0, "us")) / np.timedelta64(1, "D")


def _days_since_epoch(texts: Sequence[str], form: str) -> np.ndarray:
    """Convert dates in the format `form` to days since 1970-01-01, `[M]`; other texts give NaN."""
    import pandas as pd  # slow to import

    dates = np.array(texts if form == _ISO else [*map(_without_signs, texts)], object)
    return _count_days(pd.to_datetime(dates, format=form, errors="coerce", utc=True).tz_localize(None).to_numpy())


def _without_signs(text: str) -> str:
    return re.sub(r"[^0-9A-Za-z]+", " ", text).strip()


def _matches_format(text: str, form: str) -> bool:
    if text.count(" ") != form.count(" "):  # quick to see
        return False
    try:
        return bool(datetime.datetime.strptime(text, form))
    except ValueError:
        return False


def _read_quantities(name: str, texts: Texts, numbers: Numbers, signs: set[str]) -> ParsedColumn:
    """Read a column as times, or as numbers with a common unit; if that fails, keep it as texts or plain numbers."""
    is_present = np.zeros(len(texts.distinct), bool)
    is_present[texts.codes] = ~numbers.missing
    present = [*itertools.compress(texts.distinct, is_present)]
    parts: dict[str, Any] = dict(zip(present, itertools.takewhile(bool, map(_parse_quantity, present)), strict=False))
    if len(parts) == len(present) and len({part[1] for part in parts.values() if part}) == 1:
        read = _read_magnitudes(texts.distinct, parts, next(iter(signs)) if len(signs) == 1 else "")
        if not read.strange.any():
            note = f"column {name!r}: {present[-1]!r} is read as {read.values[is_present][-1]:.10g}"
            return ParsedColumn("numbers", read.take(texts.codes), note, form=parts[present[-1]][1])
    if numbers.mostly and not (is_switch(present) or are_codes(texts)):
        return ParsedColumn("numbers", numbers)
    forms = [re.sub(r"[\d.,]+", "0", text) for text in present]
    examples = " and ".join(map(quote_text, [*dict(zip(forms, present, strict=True)).values()][:2]))
    note = f"column {name!r} holds texts such as {examples}, which are not read as numbers or dates"
    return ParsedColumn.from_texts(texts, note if 2 * sum("0" in form for form in forms) > len(forms) else "")


def _read_magnitudes(texts: Sequence[str], parts: Mapping[str, Any], sign: str) -> Numbers:
    """Read the numbers in the `parts` of texts; `sign` is the decimal separator if they leave it open."""
    plain = [parts[text][0] if text in parts else "" for text in texts]
    numbers = read_numbers(plain)
    return read_numbers(plain, sign) if sign and not numbers.decimal else numbers


def _read_as_trained(texts: list[str], form: str, sign: str) -> Numbers:
    """Parse new dates, times or numbers with a unit in the format that their column had in training.

    New dates may have another format if that format is unambiguous. For example, if the training dates were written
    like 31/01/2024, the new date 2024-01-31 is accepted, and the ambiguous 01/02/2024 is read as 1 February.

    Args:
      texts: texts `[M]` that `clean_text` has normalized.
      form: format that the column had in training (see `ParsedColumn.form`).
      sign: decimal separator to assume if the texts are ambiguous; empty if it is unknown.
    """
    if _is_date_form(form):
        days = _mark_other_texts(_days_since_epoch(texts, form), texts)
        reading = days.strange.any() and _read_dates("", Texts(texts, np.arange(len(texts))))
        return reading.numbers if reading and not reading.unsure else days
    unit = (_parse_quantity(form) or ("", ""))[1]
    parts = {text: part for text in texts if (part := _parse_quantity(text)) and part[1] == unit}
    numbers = _read_magnitudes(texts, parts, sign)
    return _mark_other_texts(np.where(numbers.strange, np.nan, numbers.values), texts)


def _parse_quantity(text: str) -> tuple[str, str] | None:
    """Split a text such as `5 kg` into its number and its form, `0 kg`; return `None` if it is no quantity.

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
        return f"{number:.12f}", "0:00" + ("" if second == "0" else ":00") + ("" if half == "0" else " am")
    if not (measured := _MEASURED.fullmatch(text)):
        return None
    currency, digits, unit = measured.groups("")
    return digits, f"{currency} 0{unit}".lstrip()
