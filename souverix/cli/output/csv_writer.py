"""Writes the CSV of `-o csv` and of the console's exports."""

import csv
import io
from collections.abc import Iterable


class Numeral(str):
    """Marks a formatted number, which a spreadsheet may read as a number even if it is negative."""


def format_csv(rows: Iterable[Iterable[object]], line_end: str) -> str:
    """Formats rows as CSV. A string that a spreadsheet would evaluate as a formula is prefixed with an apostrophe."""
    text = io.StringIO()
    csv.writer(text, lineterminator=line_end).writerows(map(_escape_formula, row) for row in rows)
    return text.getvalue()


def _escape_formula(value: object) -> object:
    if value is None or isinstance(value, int | float | Numeral):
        return value
    text = str(value)
    return f"'{text}" if text.lstrip().startswith(("=", "+", "-", "@")) else text
