"""Reads a manufacturer's list of endorsement keys from CSV."""

from __future__ import annotations

import base64
import codecs
import contextlib
import csv
import io
import re
from collections.abc import Mapping
from typing import NamedTuple

from cryptography.hazmat.primitives.serialization import load_der_public_key

from souverix.client.errors import BadInput
from souverix.tpm.endorsement import UNUSABLE, fingerprint, read_certificate
from souverix.v1.endorsement_pb2 import EndorsementKeySpec

#: The columns that can name the key. Each takes any of the three forms.
KEY_COLUMNS = ("fingerprint", "public_key", "certificate")

_LABEL = "label."


class Line(NamedTuple):
    """One entry of the file."""

    #: The line on which it begins, from 1.
    number: int
    domain: str
    entry: EndorsementKeySpec


class KeyList:
    """The content of a file. Cells are separated by commas, semicolons or tabs, and the first line names them."""

    def __init__(self, data: bytes, domain: str, node_column: str, key_column: str | None) -> None:
        """`domain` is for lines that name none. Raises `BadInput` if the first line cannot be used."""
        self.lines: list[Line] = []
        #: What is wrong, by line number.
        self.problems: dict[int, str] = {}
        self._domain, self._node_column = domain, _column(node_column)
        self._key_columns = (_column(key_column),) if key_column else KEY_COLUMNS
        self._first_lines: dict[str, int] = {}
        #: The columns that mean nothing here.
        self.ignored: list[str] = []
        is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        # A column that is ignored may have any encoding.
        self._read(data.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace"))

    def _read(self, text: str) -> None:
        delimiter = max(",;\t", key=text.partition("\n")[0].count)
        rows = csv.reader(
            io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True
        )
        number = 1
        try:
            columns = self._read_header(next(rows, []))
            number = rows.line_num + 1
            for row in rows:
                cells = [cell.strip() for cell in row]
                if any(cells) and len(cells) != len(columns):
                    self.problems[number] = (
                        f"the first line has {len(columns)} cells, and this one {len(cells)}"
                    )
                elif any(cells):
                    self._add(number, dict(zip(columns, cells, strict=True)))
                number = rows.line_num + 1
        except csv.Error as error:
            self.problems[number] = f"this is not CSV ({error}); is a quotation mark missing?"

    def _read_header(self, row: list[str]) -> list[str]:
        columns = [_column(cell) for cell in row]
        for option, names in (("node", (self._node_column,)), ("key", self._key_columns)):
            if not set(names) & set(columns):
                raise BadInput(
                    f"line 1 has no column {' or '.join(names)}, but: {', '.join(columns)[:200] or 'none'}",
                    f"name the column with --{option}-column",
                )
        for name in filter(None, columns):
            if name not in (
                self._node_column,
                *self._key_columns,
                "domain",
                "tags",
            ) and not name.startswith(_LABEL):
                self.ignored.append(name)
            elif columns.count(name) > 1:
                raise BadInput(f"line 1 has the column {name} twice", "remove or rename one")
        return columns

    def _add(self, number: int, cells: Mapping[str, str]) -> None:
        try:
            entry = self._entry(cells)
        except ValueError as error:
            self.problems[number] = str(error)
            return
        for value, what in ((entry.fingerprint, "the key"), (entry.node, f"node {entry.node}")):
            if (first := self._first_lines.setdefault(value, number)) != number:
                self.problems[number] = f"{what} is also on line {first}"
                return
        self.lines.append(Line(number, cells.get("domain") or self._domain, entry))

    def _entry(self, cells: Mapping[str, str]) -> EndorsementKeySpec:
        keys = {_fingerprint_in(cells[name], name) for name in self._key_columns if cells.get(name)}
        if len(keys) != 1:
            raise ValueError("its columns name different keys" if keys else "it has no key")
        if not cells[self._node_column]:
            raise ValueError("it names no node")
        labels = {n.removeprefix(_LABEL): v for n, v in cells.items() if v and n.startswith(_LABEL)}
        if any("\N{REPLACEMENT CHARACTER}" in name + value for name, value in labels.items()):
            raise ValueError("a label is not UTF-8 text")
        tags = cells.get("tags", "").replace(",", " ").split()
        if any("\N{REPLACEMENT CHARACTER}" in tag for tag in tags):
            raise ValueError("a tag is not UTF-8 text")
        return EndorsementKeySpec(
            fingerprint=keys.pop(), node=cells[self._node_column].lower(), labels=labels, tags=tags
        )


def _column(title: str) -> str:
    title = title.strip()
    if title.lower().startswith(_LABEL):
        return _LABEL + title[len(_LABEL) :]
    return re.sub("[ -]", "_", title.lower())


def _fingerprint_in(cell: str, column: str) -> str:
    digits = re.sub(r"[\s:]", "", cell.lower().removeprefix("sha256:"))
    if re.fullmatch("[0-9a-f]{64}", digits):
        return digits
    with contextlib.suppress(*UNUSABLE):
        der = base64.b64decode(re.sub(r"-----[A-Z ]+-----|\\[nr]|\s", "", cell), validate=True)
        with contextlib.suppress(*UNUSABLE):
            return fingerprint(read_certificate(der).public_key())
        return fingerprint(load_der_public_key(der))
    raise ValueError(
        f"column {column} has neither 64 hexadecimal digits, nor a public key or a certificate in PEM or base64"
    )
