"""Table layout. On a terminal, a table is fitted to the width; otherwise each row is one untruncated line.

By default, a column that does not fit overflows to its own line under each row. The heading types `Key`, `Minor`,
`Wide` and `Abridged` change this behaviour.
"""

import textwrap
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rich.cells import set_cell_size

#: The placeholder for an empty cell.
EMPTY_CELL = "-"

_GAP = "  "
_INDENT = "    "


class Key(str):
    """Marks a column that identifies the row and never overflows. By default, the first column is the key."""


class Minor(str):
    """Marks a column that is hidden if the terminal is too narrow."""


class Wide(str):
    """Marks a column that appears only with `-o wide` and `-o csv`."""


class Abridged(str):
    """Marks a column with potentially very long values, which are truncated to one line on a terminal."""


class RenderedCell(NamedTuple):
    """A cell, ready for printing."""

    plain: str
    #: The text including colour escape sequences.
    text: str
    #: The display width in terminal columns.
    width: int


class TableLayout(NamedTuple):
    """The placement of a table's columns, which are identified by index."""

    #: The width of each column that fits on the row's own line.
    inline: dict[int, int]
    overflow: list[int]
    #: Non-empty columns that are not shown.
    hidden: list[int]


def get_key_columns(headings: Sequence[str]) -> list[int]:
    """Returns the indexes of the columns that identify a row."""
    return [index for index, heading in enumerate(headings) if isinstance(heading, Key)] or [0]


class Table:
    """A table whose rows can arrive in batches. `max_width` is the terminal width, or None for no limit."""

    def __init__(self, headings: Sequence[str], header: Sequence[RenderedCell], max_width: int | None) -> None:
        self._headings = headings
        self._header = header
        self._max_width = max_width
        self._widths = [cell.width for cell in header]
        self._non_empty_columns: set[int] = set()
        self._layout: TableLayout | None = None

    @property
    def hidden_headings(self) -> list[str]:
        """The headings of non-empty columns that are currently hidden."""
        return [self._headings[index] for index in self._layout.hidden] if self._layout else []

    def lines(self, rows: Sequence[Sequence[RenderedCell]]) -> Iterator[str]:
        """Yields the lines for a batch of rows. On a terminal, the header is repeated whenever the layout changes."""
        for index, column in enumerate(zip(*rows, strict=True)):
            self._widths[index] = max(self._widths[index], *(cell.width for cell in column))
            if any(cell.plain != EMPTY_CELL for cell in column):
                self._non_empty_columns.add(index)
        previous_layout, layout = self._layout, self._fit()
        self._layout = layout
        if previous_layout is None or (self._max_width and previous_layout.inline != layout.inline):
            yield _format_row(self._header, layout)
        for row in rows:
            yield _format_row(row, layout)
            for index in layout.overflow:
                yield from self._format_overflow(self._headings[index], row[index])

    def _fit(self) -> TableLayout:
        """Allocates the available width to columns in priority order: key, regular, `Minor`, then empty columns.

        Columns with the same priority are placed from left to right.
        """
        if self._max_width is None:
            return TableLayout(dict(enumerate(self._widths)), [], [])
        keys = get_key_columns(self._headings)

        def rank(index: int) -> tuple[bool, ...]:
            is_minor = isinstance(self._headings[index], Minor)
            return index not in keys, index not in self._non_empty_columns, is_minor

        layout = TableLayout({}, [], [])
        remaining_width = self._max_width + len(_GAP)
        for index in sorted(range(len(self._headings)), key=rank):
            needed_width = self._widths[index] + len(_GAP)
            if index in keys or needed_width <= remaining_width:
                layout.inline[index] = self._widths[index]
                remaining_width -= needed_width
            elif index in self._non_empty_columns:
                is_minor = isinstance(self._headings[index], Minor)
                (layout.hidden if is_minor else layout.overflow).append(index)
        return layout._replace(inline=dict(sorted(layout.inline.items())))

    def _format_overflow(self, heading: str, cell: RenderedCell) -> list[str]:
        """Formats a cell that overflows under its row. Lines wrap only at spaces, so that IDs can be copied."""
        label = f"{_INDENT}{heading.lower()}: " if heading else _INDENT
        if cell.plain == EMPTY_CELL:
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


def _format_row(cells: Sequence[RenderedCell], layout: TableLayout) -> str:
    padded_cells = [cells[index].text + " " * (width - cells[index].width) for index, width in layout.inline.items()]
    return _GAP.join(padded_cells).rstrip()
