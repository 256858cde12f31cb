"""Lays out tables. On a terminal a table fits the width; elsewhere each row is one line with whole values.

A column that does not fit moves to a line of its own below each row. The type of a heading changes that: see `Key`,
`Minor`, `Wide` and `Abridged`.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rich.cells import set_cell_size

#: What an empty cell shows.
NOTHING = "-"

_GAP = "  "
_INDENT = "    "


class Key(str):
    """The heading of a column that identifies the row, and so always stays in it. Default: the first column."""


class Minor(str):
    """The heading of a column that is left out if the terminal has no room for it."""


class Wide(str):
    """The heading of a column that only `-o wide` and `-o csv` show."""


class Abridged(str):
    """The heading of a column whose values can fill pages. A terminal shows only their first line."""


class RenderedCell(NamedTuple):
    """A cell, ready for printing."""

    plain: str
    #: With the escape sequences of its colours.
    text: str
    #: In columns of the terminal.
    width: int


class Layout(NamedTuple):
    """Where the columns of a table go, by their indexes."""

    #: The columns in the row, with their widths.
    inline: dict[int, int]
    below: list[int]
    #: Columns that have values and are left out.
    hidden: list[int]


def key_columns(headings: Sequence[str]) -> list[int]:
    """Returns the indexes of the columns that identify a row."""
    return [index for index, heading in enumerate(headings) if isinstance(heading, Key)] or [0]


class Table:
    """A table whose rows can arrive in batches. `max_width` is that of the terminal, or None for no limit."""

    def __init__(
        self, headings: Sequence[str], header: Sequence[RenderedCell], max_width: int | None
    ) -> None:
        self._headings = headings
        self._header = header
        self._max_width = max_width
        self._widths = [cell.width for cell in header]
        self._filled: set[int] = set()
        self._layout: Layout | None = None

    @property
    def hidden_headings(self) -> list[str]:
        """The columns that had values in the rows so far, and were left out."""
        return [self._headings[index] for index in self._layout.hidden] if self._layout else []

    def lines(self, rows: Sequence[Sequence[RenderedCell]]) -> Iterator[str]:
        """Yields the lines of further rows. The header comes first, and on a terminal again if the columns move."""
        for index, column in enumerate(zip(*rows, strict=True)):
            self._widths[index] = max(self._widths[index], *(cell.width for cell in column))
            if any(cell.plain != NOTHING for cell in column):
                self._filled.add(index)
        previous, layout = self._layout, self._fit()
        self._layout = layout
        if previous is None or (self._max_width and previous.inline != layout.inline):
            yield _row(self._header, layout)
        for row in rows:
            yield _row(row, layout)
            for index in layout.below:
                yield from self._below(self._headings[index], row[index])

    def _fit(self) -> Layout:
        """Assigns the width to key columns, then to ordinary, minor and empty ones, each from left to right."""
        if self._max_width is None:
            return Layout(dict(enumerate(self._widths)), [], [])
        keys = key_columns(self._headings)

        def rank(index: int) -> tuple[bool, ...]:
            is_minor = isinstance(self._headings[index], Minor)
            return index not in keys, index not in self._filled, is_minor

        layout = Layout({}, [], [])
        remaining_width = self._max_width + len(_GAP)
        for index in sorted(range(len(self._headings)), key=rank):
            needed = self._widths[index] + len(_GAP)
            if index in keys or needed <= remaining_width:
                layout.inline[index] = self._widths[index]
                remaining_width -= needed
            elif index in self._filled:
                is_minor = isinstance(self._headings[index], Minor)
                (layout.hidden if is_minor else layout.below).append(index)
        return layout._replace(inline=dict(sorted(layout.inline.items())))

    def _below(self, heading: str, cell: RenderedCell) -> list[str]:
        """Returns the lines of a cell below its row. They break only at spaces, so that ids can be copied."""
        label = f"{_INDENT}{heading.lower()}: " if heading else _INDENT
        if cell.plain == NOTHING:
            return []
        if self._max_width is None or len(label) + cell.width <= self._max_width:
            return [label + cell.text]
        if isinstance(heading, Abridged):
            return [f"{set_cell_size(label + cell.plain, self._max_width - 1)}…"]
        return textwrap.wrap(
            label + cell.plain,
            self._max_width,
            subsequent_indent=_INDENT + _GAP,
            break_long_words=False,
            break_on_hyphens=False,
        )


def _row(cells: Sequence[RenderedCell], layout: Layout) -> str:
    padded = [
        cells[index].text + " " * (width - cells[index].width)
        for index, width in layout.inline.items()
    ]
    return _GAP.join(padded).rstrip()
