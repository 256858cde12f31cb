"""Writes the CSV of `-o csv` and of the console's exports."""

import csv
import io
import re
from collections.abc import Iterable

#: Matches where a formula could start inside a value. A spreadsheet that splits on semicolons or tabs ignores the
#: value's quotes, so it starts a cell after each such character and after each line break.
_INNER_FORMULA = re.compile(r'(?<=[;\t\r\n])(?=(?:"|[^\S\t\r\n])*[=+\-@])')


class Numeral(str):
    """Marks a formatted number, which a spreadsheet may read as a number even if it is negative."""


def format_csv(rows: Iterable[Iterable[object]], line_end: str) -> str:
    """Formats rows as CSV. An apostrophe precedes any text that a spreadsheet could evaluate as a formula."""
    text = io.StringIO()
    csv.writer(text, lineterminator=line_end).writerows(map(_escape_formula, row) for row in rows)
    return text.getvalue()


def _escape_formula(value: object) -> object:
    if value is None or isinstance(value, int | float | Numeral):
        return value
    text = str(value)
    prefix = "'" if text.lstrip().startswith(("=", "+", "-", "@")) else ""
    return prefix + _INNER_FORMULA.sub("'", text)
