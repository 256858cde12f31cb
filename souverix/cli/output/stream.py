"""An output stream that loads rich's console only if it is needed, because pipes and files take plain text."""

from functools import cached_property
from typing import TextIO

from rich.text import Text
lazy from rich.console import Console


class Stream:
    """Standard output or standard error.

    Args:
        file: The file to write to.
        color: Whether to use colours if the file is a terminal.
        width: The width for rich's layout in columns, or None for the terminal's width.
    """

    def __init__(self, file: TextIO, *, color: bool, width: int | None) -> None:
        self.file = file
        self.is_terminal = file.isatty()
        self.has_color = color and self.is_terminal
        self._width = width

    @cached_property
    def console(self) -> Console:
        """The rich console that writes to the file."""
        return Console(
            file=self.file,
            force_terminal=self.is_terminal,
            color_system="auto" if self.has_color else None,
            no_color=not self.has_color,
            width=self._width,
            # Without a height, rich ignores the width on unknown terminals and uses 80 columns.
            height=None if self._width is None else 1,
            markup=False,
            highlight=False,
            emoji=False,
        )

    def print(self, text: Text) -> None:
        """Prints a line without wrapping it, and flushes the file."""
        if self.is_terminal:
            self.console.print(text, soft_wrap=True)  # The console keeps the line apart from a progress bar.
        else:
            self.file.write(f"{text.plain}\n")
        self.file.flush()
