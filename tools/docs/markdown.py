"""Writes text and tables as Markdown."""

import re
from collections.abc import Iterable, Sequence


def escape(text: str) -> str:
    """Escapes plain text, except what is in backticks."""
    return "`".join(
        part if at % 2 else re.sub(r"([\\\[\]*])", r"\\\1", part).replace("<", "&lt;")
        for at, part in enumerate(text.split("`"))
    )


def cell(text: str) -> str:
    """Makes Markdown fit into one cell of a table."""
    return " ".join(text.split()).replace("|", "\\|")


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a table, with a line break at its end."""
    lines = (header, ["---"] * len(header), *rows)
    return "".join(f"| {' | '.join(map(cell, line))} |\n" for line in lines)
