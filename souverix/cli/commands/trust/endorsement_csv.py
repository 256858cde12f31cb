"""Reads a manufacturer's list of endorsement keys from CSV."""

import base64
import contextlib
import csv
import io
import re
from collections.abc import Mapping
from typing import NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_der_public_key

from souverix.client.errors import BadInput
from souverix.inputs.text import decode_text
from souverix.pkix.certificates import CertificateError
from souverix.tpm.certificates import parse_certificate
from souverix.tpm.endorsement import fingerprint
from souverix.v1.endorsement_pb2 import EndorsementKeySpec

#: The default key columns. Each accepts a fingerprint, a public key or a certificate, regardless of its name.
KEY_COLUMNS = ("fingerprint", "public_key", "certificate")

_LABEL_PREFIX = "label."

_MAX_SNIFFED_CHARACTERS = 1024

#: The optional first line that tells Excel the delimiter.
_SEPARATOR_LINE = re.compile(r"sep=([,;\t|])[\r\n]", re.IGNORECASE)


class EndorsementKeyRow(NamedTuple):
    """A parsed CSV row."""

    #: The 1-based line number where the row starts.
    number: int
    domain: str
    entry: EndorsementKeySpec


class EndorsementKeyFile:
    """A parsed endorsement key file, which has a header row and is delimited by commas, semicolons or tabs."""

    def __init__(self, data: bytes, domain: str, node_column: str, key_column: str | None) -> None:
        """Parses `data`, using `domain` for rows that do not specify one.

        Raises `InputError` if it is not UTF-8, and `BadInput` for an invalid header.
        """
        self.lines: list[EndorsementKeyRow] = []
        #: Error messages, keyed by line number.
        self.problems: dict[int, str] = {}
        self._domain, self._node_column = domain, _normalize_column_name(node_column)
        self._key_columns = (_normalize_column_name(key_column),) if key_column else KEY_COLUMNS
        self._first_lines: dict[str, int] = {}
        #: The names of unrecognized columns.
        self.ignored: list[str] = []
        self._read(decode_text(data))

    def _read(self, text: str) -> None:
        if not text.strip():
            raise BadInput("the file is empty", "add a header, and one row for each key")
        declaration = _SEPARATOR_LINE.match(text)
        delimiter = declaration[1] if declaration else _detect_delimiter(text)
        rows = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True)
        if declaration:
            next(rows)
        line_number = rows.line_num + 1
        try:
            columns = self._read_header(next(rows, []), line_number)
            line_number = rows.line_num + 1
            for row in rows:
                cells = [cell.strip() for cell in row]
                if any(cells) and len(cells) != len(columns):
                    self.problems[line_number] = f"expected {len(columns)} columns, got {len(cells)}"
                elif any(cells):
                    self._add_row(line_number, dict(zip(columns, cells, strict=True)))
                line_number = rows.line_num + 1
        except csv.Error as error:
            self.problems[line_number] = f"invalid CSV ({error}); check for a missing quotation mark"

    def _read_header(self, row: list[str], line_number: int) -> list[str]:
        columns = [_normalize_column_name(cell) for cell in row]
        for option, names in (("node", (self._node_column,)), ("key", self._key_columns)):
            if not set(names) & set(columns):
                raise BadInput(
                    f"the header on line {line_number} has no {' or '.join(names)} column "
                    f"(found: {', '.join(columns)[:200] or 'none'})",
                    f"specify the column with --{option}-column",
                )
        for name in filter(None, columns):
            if name not in (self._node_column, *self._key_columns, "domain", "tags") and not name.startswith(
                _LABEL_PREFIX
            ):
                self.ignored.append(name)
            elif columns.count(name) > 1:
                raise BadInput(f"the header has a duplicate {name} column", "remove or rename one of the columns")
        return columns

    def _add_row(self, line_number: int, cells: Mapping[str, str]) -> None:
        try:
            entry = self._parse_entry(cells)
        except ValueError as error:
            self.problems[line_number] = str(error)
            return
        for value, description in ((entry.fingerprint, "the key"), (entry.node, f"node {entry.node}")):
            if (first_line := self._first_lines.setdefault(value, line_number)) != line_number:
                self.problems[line_number] = f"{description} already appears on line {first_line}"
                return
        self.lines.append(EndorsementKeyRow(line_number, cells.get("domain") or self._domain, entry))

    def _parse_entry(self, cells: Mapping[str, str]) -> EndorsementKeySpec:
        keys = {_parse_fingerprint(cells[name], name) for name in self._key_columns if cells.get(name)}
        if len(keys) != 1:
            raise ValueError("the key columns contain different keys" if keys else "missing key")
        if not cells[self._node_column]:
            raise ValueError("missing node name")
        labels = {
            column.removeprefix(_LABEL_PREFIX): cell
            for column, cell in cells.items()
            if cell and column.startswith(_LABEL_PREFIX)
        }
        tags = cells.get("tags", "").replace(",", " ").split()
        return EndorsementKeySpec(
            fingerprint=keys.pop(), node=cells[self._node_column].lower(), labels=labels, tags=tags
        )


def _detect_delimiter(text: str) -> str:
    try:
        return csv.Sniffer().sniff(re.split("[\r\n]", text[:_MAX_SNIFFED_CHARACTERS])[0], ",;\t").delimiter
    except csv.Error as error:
        raise BadInput(
            "line 1 is not a header with several columns",
            "start the file with the column names, separated by commas, semicolons or tabs",
        ) from error


def _normalize_column_name(title: str) -> str:
    title = title.strip()
    if title.lower().startswith(_LABEL_PREFIX):
        return _LABEL_PREFIX + title[len(_LABEL_PREFIX) :]
    return re.sub("[ -]", "_", title.lower())


def _parse_fingerprint(cell: str, column: str) -> str:
    digits = re.sub(r"[\s:]", "", cell.lower().removeprefix("sha256:"))
    if re.fullmatch("[0-9a-f]{64}", digits):
        return digits
    with contextlib.suppress(ValueError, UnsupportedAlgorithm):
        der = base64.b64decode(re.sub(r"-----[A-Z ]+-----|\\[nr]|\s", "", cell), validate=True)
        with contextlib.suppress(CertificateError):
            return fingerprint(parse_certificate(der).public_key)
        return fingerprint(load_der_public_key(der))
    raise ValueError(
        f"column {column} must contain a 64-digit hexadecimal fingerprint, or a public key or "
        "certificate in PEM or base64"
    )
