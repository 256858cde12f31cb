"""Prints tables, names, CSV, JSON, YAML, notes and progress.

Results go to stdout; notes, progress and errors go to stderr. Colours are used only on terminals. Control characters in
server data are escaped to prevent terminal injection.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import lru_cache
from typing import IO, Any, TextIO

from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from rich.cells import cell_len, chop_cells
from rich.style import Style
from rich.text import Span, Text
lazy from rich.console import RenderableType

# Imported lazily: few commands show progress.
lazy from rich.progress import BarColumn, Progress, ProgressColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn

from souverix.cli.global_options import LIST_FORMATS, Format
from souverix.cli.output.json_yaml import write_yaml
from souverix.cli.output.stream import Stream
from souverix.cli.output.table import EMPTY_CELL, RenderedCell, Table, Wide, get_key_columns
from souverix.client.errors import ApiError, ClientError
from souverix.formatting import normalize_numbers

# Imported lazily: rarely needed.
lazy from souverix.cli.output.csv_writer import Numeral, format_csv

# Wide enough that rich never truncates or wraps a result. The `table` module fits tables to the terminal.
RESULT_WIDTH = 100_000
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+(?:\.[0-9]+)?")
# Control characters that JSON does not escape, and that could affect a terminal.
_UNSAFE_IN_JSON = re.compile("[\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
# Matches client setting names in messages, so that they can be replaced with the equivalent CLI option.
_SETTING_PATTERN = re.compile(
    "`(context|server|principal|tls|cert|key|ca|token_file|server_name|timeout|current|request_id|limit)(?:_s)?`"
)
_CONTINUATION = "    | "
_ERASE_LINE = "\r\x1b[K"

Cell = str | Text


def escape_unprintable(text: str, keep: str = "") -> str:
    """Replaces unprintable characters, except those in `keep`, with escape sequences such as `\\x1b`."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in keep else char.encode("unicode_escape").decode() for char in text
    )


def styled(text: str, style: str = "") -> Text:
    """Returns a table cell with escaped text and a rich style."""
    return Text(escape_unprintable(text) or EMPTY_CELL, style=style)


def as_document(message: Message) -> dict[str, Any]:
    """Converts a message to protobuf's JSON mapping, with map fields sorted by key."""
    document: dict[str, Any] = MessageToDict(message)
    _sort_map_fields(message, document)
    return document


def _sort_map_fields(message: Message, document: dict[str, Any]) -> None:
    """Sorts the map fields in a message's JSON form, because protobuf orders them differently in every process."""
    if message.DESCRIPTOR.full_name.startswith("google.protobuf."):
        return  # The JSON form of a well-known type does not mirror its fields.
    for field, value in message.ListFields():
        if field.message_type is None:
            continue
        content = document[field.json_name]
        if field.message_type.GetOptions().map_entry:
            document[field.json_name] = dict(sorted(content.items()))
            for key, item in value.items():
                if isinstance(item, Message):
                    _sort_map_fields(item, content[str(key)])
        elif isinstance(value, Message):
            _sort_map_fields(value, content)
        else:
            for item, item_content in zip(value, content, strict=True):
                _sort_map_fields(item, item_content)


class Output:
    """Prints results in one format to stdout, and everything else to stderr."""

    def __init__(self, format: Format, *, color: bool = True, file: TextIO | None = None) -> None:
        """If `file` is set, it replaces both stdout and stderr."""
        self.format = format
        use_color = color and "NO_COLOR" not in os.environ and os.environ.get("TERM") != "dumb"
        self.stdout = Stream(file or sys.stdout, color=use_color, width=RESULT_WIDTH)
        self.stderr = Stream(file or sys.stderr, color=use_color, width=None)
        self._printed_documents = 0
        self._has_printed_rows = False
        self._status = ""
        #: True for `-o name` and `-o csv`. These are meant for scripts, so all other text goes to stderr.
        self.rows_only = format in LIST_FORMATS
        self._text = self.stderr if self.rows_only else self.stdout
        # Cached because most table rows repeat the same few coloured values.
        self._colorize_cached = lru_cache(maxsize=10_000)(self._colorize)

    @property
    def is_table(self) -> bool:
        """True if results are printed as rows and text, and False for JSON and YAML."""
        return self.format not in (Format.JSON, Format.YAML)

    @property
    def prints_names(self) -> bool:
        """True if only the name of each row is printed."""
        return self.format is Format.NAME

    def shows_column(self, heading: str) -> bool:
        """Returns whether the current output format includes a column."""
        return self.format in (Format.WIDE, Format.CSV) or not isinstance(heading, Wide)

    def document(self, value: Mapping[str, Any]) -> None:
        """Prints one JSON or YAML document."""
        value = normalize_numbers(dict(value))  # Standard input is read as YAML, which rejects 5060.0.
        if self.format is Format.YAML:
            text = write_yaml(value)
        else:
            text = _escape_json(json.dumps(value, indent=2, ensure_ascii=False))
        self._write(text)

    def message(self, message: Message) -> None:
        """Prints one message as a JSON or YAML document."""
        self.document(as_document(message))

    def stream_message(self, message: Message) -> None:
        """Prints one message of a stream, as a JSON line or a YAML document."""
        if self.format is Format.YAML:
            if self._printed_documents:
                self._write("---")
            self.message(message)
        else:
            self._write(_escape_json(json.dumps(normalize_numbers(as_document(message)), ensure_ascii=False)))
        self._printed_documents += 1

    def table(self, headings: Sequence[str], rows: Sequence[Sequence[Cell]], empty: str) -> None:
        """Prints a table. If there are no rows, prints the message `empty` to stderr instead."""
        if not rows:
            self.note(empty)
        elif self._has_printed_rows and self.rows_only:
            self.note(f"-o {self.format} shows only the first table; use -o wide to see all tables")
        else:
            self.open_table(headings)(rows)

    def open_table(self, headings: Sequence[str]) -> Callable[[Sequence[Sequence[Cell]]], None]:
        """Returns a function that appends rows to a new table. The header is printed with the first rows.

        On a terminal, the table is fitted to the width unless `-o wide` is set. `-o name` prints the key columns.
        """
        visible_columns = [index for index, name in enumerate(headings) if self.shows_column(name)]
        headings = [headings[index] for index in visible_columns]
        fit_to_terminal = self.format is Format.TABLE and self.stdout.is_terminal
        header = [self._render(styled(heading, "bold")) for heading in headings]
        table = Table(headings, header, shutil.get_terminal_size().columns if fit_to_terminal else None)
        file = self.stdout.file

        def write(rows: Sequence[Sequence[Cell]]) -> None:
            if not rows:
                return
            if self.format is Format.CSV and not self._has_printed_rows:
                _write_csv(file, [headings])
            self._has_printed_rows = True
            rendered_rows = list(
                zip(*(self._render_column([row[column] for row in rows]) for column in visible_columns), strict=True)
            )
            previously_hidden = table.hidden_headings
            if self.format is Format.CSV:
                values = ([cell.plain if cell.plain != EMPTY_CELL else "" for cell in row] for row in rendered_rows)
                _write_csv(file, values)
            elif self.prints_names:
                keys = get_key_columns(headings)
                file.writelines(f"{'/'.join(row[index].plain for index in keys)}\n" for row in rendered_rows)
            else:
                file.writelines(f"{line}\n" for line in table.lines(rendered_rows))
            file.flush()
            if table.hidden_headings not in (previously_hidden, []):
                self.note(f"-o wide also shows {', '.join(table.hidden_headings)}")

        return write

    def name(self, name: str) -> None:
        """Prints a resource name for `-o name`."""
        self._has_printed_rows = True
        self._write(escape_unprintable(name))

    def _render_column(self, cells: Sequence[Cell]) -> list[RenderedCell]:
        """Renders a column's cells. Equal strings and shared `Text` objects are rendered only once."""
        keys = [cell if isinstance(cell, str) else id(cell) for cell in cells]
        cells_by_key = dict(zip(keys, cells, strict=True))
        rendered_cells = {key: self._render(cell) for key, cell in cells_by_key.items()}
        return [rendered_cells[key] for key in keys]

    def _render(self, cell: Cell) -> RenderedCell:
        """Renders a cell. Rich's own tables are not used because they take a second for 500 rows."""
        if not isinstance(cell, Text):
            text = escape_unprintable(cell) or EMPTY_CELL
            return RenderedCell(text, text, cell_len(text))
        text = cell.plain
        if self.stdout.has_color and (cell.style or cell.spans):
            text = self._colorize_cached(text, cell.style, *cell.spans)
        return RenderedCell(cell.plain, text, cell.cell_len)

    def _colorize(self, text: str, style: str | Style, *spans: Span) -> str:
        with self.stdout.console.capture() as capture:
            self.stdout.console.print(Text(text, style, spans=list(spans)), end="", soft_wrap=True)
        return capture.get()

    def show(self, renderable: RenderableType) -> None:
        """Prints an object that rich can draw, such as a tree."""
        with self.stdout.console.capture() as capture:
            self.stdout.console.print(renderable)
        text = "\n".join(line.rstrip() for line in capture.get().splitlines())
        print(text, file=self._text.file, flush=True)

    def line(self, *parts: Cell) -> None:
        """Prints one line, with two spaces between the parts. Without parts, it prints an empty line."""
        cells = [part if isinstance(part, Text) else styled(part) for part in parts]
        self._text.print(Text("  ").join(cells))

    def wrapped_line(self, *parts: Cell) -> None:
        """Like `line`, but on a terminal, continues a long line in marked rows. Uses stderr with JSON or YAML output.

        Use it for untrusted text, which could otherwise be padded until it wraps, and then pass for a line of its own.
        """
        self.clear_status()
        stream = self._text if self.is_table else self.stderr
        text = Text("  ").join(part if isinstance(part, Text) else styled(part) for part in parts)
        columns = shutil.get_terminal_size().columns
        if stream.is_terminal and text.cell_len > columns:
            rows = text.wrap(stream.console, max(columns - len(_CONTINUATION), 2), overflow="fold")
            text = Text(f"\n{_CONTINUATION}").join(rows)
        stream.print(text)

    def block(self, lines: Iterable[str]) -> None:
        """Prints untrusted lines like `wrapped_line`, but without colours, which is fast enough for large output."""
        rows = [escape_unprintable(line) for line in lines]
        if self.stdout.is_terminal:
            columns = shutil.get_terminal_size().columns
            width = max(columns - len(_CONTINUATION), 2)
            rows = [
                f"\n{_CONTINUATION}".join(chop_cells(row, width)) if cell_len(row) > columns else row for row in rows
            ]
        if rows:
            self._write("\n".join(rows))

    def show_status(self, text: str) -> None:
        """Shows a progress line on stderr if that is a terminal. Results and notes erase it; tables do not."""
        if text != self._status and self.stderr.is_terminal and not self.stderr.console.is_dumb_terminal:
            self._status = text
            self.stderr.file.write(_ERASE_LINE + escape_unprintable(text)[: shutil.get_terminal_size().columns - 1])
            self.stderr.file.flush()

    def clear_status(self) -> None:
        """Erases the progress line, if there is one."""
        if self._status:
            self._status = ""
            self.stderr.file.write(_ERASE_LINE)
            self.stderr.file.flush()

    def note(self, text: str, style: str = "dim") -> None:
        """Prints a note to stderr, rewriting client settings such as `server_name` as options (--server-name)."""
        self.clear_status()
        text = _SETTING_PATTERN.sub(lambda match: f"--{match[1].replace('_', '-')}", text)
        self.stderr.print(Text(escape_unprintable(text), style=style))

    def warn(self, text: str) -> None:
        """Prints an important note to stderr, in yellow."""
        self.note(f"note: {text}", "yellow")

    def error(self, error: ClientError) -> None:
        """Prints an error, its details and the next step to stderr."""
        if isinstance(error, ApiError):
            self.note(f"error: {error.code.name}: {error.message}", "bold red")
            if error.reason:
                self.note(f"  reason: {error.reason}", "red")
            for key, value in sorted(error.metadata.items()):
                self.note(f"  {key}: {value}", "red")
            for violation in error.violations:
                self.note(f"  {violation}", "red")
            if error.retry_after_s is not None:
                self.note(f"  retry after: {error.retry_after_s:g}s", "red")
            self.note(f"  from: {error.address} {error.method}")
        else:
            self.note(f"error: {error.message}", "bold red")
        if error.next_step:
            self.note(f"next step: {error.next_step}", "")

    def progress(self, *columns: ProgressColumn) -> Progress:
        """Returns a progress bar on stderr. It is visible only on a terminal."""
        return Progress(
            TextColumn("{task.description}", markup=False),
            *(columns or (BarColumn(), TaskProgressColumn(), TimeElapsedColumn())),
            console=self.stderr.console,
            transient=True,
            disable=not self.stderr.is_terminal,
        )

    def busy(self, text: str) -> AbstractContextManager[object]:
        """Returns an activity indicator on stderr, for a wait of unknown length. It is visible only on a terminal."""
        progress = self.progress(TimeElapsedColumn())
        progress.add_task(escape_unprintable(text), total=None)
        return progress

    def _write(self, text: str) -> None:
        self.clear_status()
        self.stdout.file.write(f"{text}\n")
        self.stdout.file.flush()


def _write_csv(file: IO[str], rows: Iterable[Sequence[str]]) -> None:
    cells = ((Numeral(cell) if _NEGATIVE_NUMBER.fullmatch(cell) else cell for cell in row) for row in rows)
    file.write(format_csv(cells, line_end="\n"))


def _escape_json(text: str) -> str:
    return _UNSAFE_IN_JSON.sub(lambda match: f"\\u{ord(match.group()):04x}", text)
