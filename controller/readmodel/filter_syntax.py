"""The grammar of filters. Parses a text into a tree of comparisons; field names are not checked here.

The grammar is that of AIP-160 (google.aip.dev/160). `AND` or just a blank joins conditions. `OR` binds more tightly
than `AND`. `NOT` and `-` negate, parentheses group, and `:` tests what a field contains. Functions and values without a
field are not supported.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from federation.errors import InvalidWrite
from souverix.formatting import duration_ms
from souverix.versions import Version, prerelease_key, read_version

#: Longest filter: a page of text, far more than a user writes.
MAX_FILTER_BYTES: Final = 4096

#: Comparisons in one filter. Each costs one pass over all nodes.
MAX_COMPARISONS: Final = 64

#: Nesting depth of parentheses and negations.
MAX_DEPTH: Final = 32

_BLANK = re.compile(r"\s*")
_COMPARATOR = re.compile(r"<=|>=|!=|=|<|>|:")
_FIELD = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_PART = re.compile(r"[A-Za-z0-9_/-]+")
_KEYWORD = re.compile(r"(?:AND|OR|NOT)(?![A-Za-z0-9_./-])")
#: A value without quotes. It ends at a blank or a parenthesis, so times and versions need no quotes.
_BARE = re.compile(r"""[^\s()"'<>=!]+""")
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"|' + r"'((?:[^'\\]|\\.)*)'", re.DOTALL)
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Comparison:
    """One comparison. `position` and `value_position` are the positions of field and value in the text, from 1."""

    path: tuple[str, ...]
    #: One of `= != < <= > >= :`, or empty for a field without an operator.
    operator: str
    value: str
    quoted: bool
    position: int
    value_position: int


@dataclass(frozen=True, slots=True)
class Negation:
    """True if the inner expression is false."""

    of: Expression


@dataclass(frozen=True, slots=True)
class Conjunction:
    """True if all parts are true. Without parts, always true."""

    parts: tuple[Expression, ...]


@dataclass(frozen=True, slots=True)
class Disjunction:
    """True if at least one part is true."""

    parts: tuple[Expression, ...]


Expression = Comparison | Negation | Conjunction | Disjunction


def parse_filter(text: str) -> Expression:
    """Parses a filter; an empty one matches everything. Raises `InvalidWrite` with position and expectation."""
    size = len(text.encode())
    if size > MAX_FILTER_BYTES:
        raise InvalidWrite(
            f"filter is {size} bytes long; it may have {MAX_FILTER_BYTES}", field="filter"
        )
    return _Parser(text).whole()


def refused(position: int, message: str) -> InvalidWrite:
    """Returns the error for a position in the filter."""
    return InvalidWrite(f"filter, position {position}: {message}", field="filter")


class _Parser:
    """A recursive-descent parser for one text."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._offset = 0
        self._comparisons = 0
        self._depth = 0

    def whole(self) -> Expression:
        self._skip_blanks()
        if self._offset == len(self._text):
            return Conjunction(())
        expression = self._expression()
        if self._offset < len(self._text):
            raise self._expected("a field, AND, OR, or the end")
        return expression

    def _expression(self) -> Expression:
        """Parses factors joined by AND or by blanks."""
        parts = [self._factor()]
        while True:
            if self._keyword("AND"):
                parts.append(self._factor())
            elif self._offset < len(self._text) and self._text[self._offset] != ")":
                if self._peek_keyword("OR"):
                    raise self._expected("a field before OR")
                parts.append(self._factor())
            else:
                return parts[0] if len(parts) == 1 else Conjunction(tuple(parts))

    def _factor(self) -> Expression:
        parts = [self._term()]
        while self._keyword("OR"):
            parts.append(self._term())
        return parts[0] if len(parts) == 1 else Disjunction(tuple(parts))

    def _term(self) -> Expression:
        negated = self._keyword("NOT") or self._accept("-")
        if negated or self._text.startswith("(", self._offset):
            self._depth += 1
            if self._depth > MAX_DEPTH:
                raise refused(self._offset + 1, f"parentheses nest deeper than {MAX_DEPTH}")
            expression = self._term() if negated else self._group()
            self._depth -= 1
            return Negation(expression) if negated else expression
        return self._comparison()

    def _group(self) -> Expression:
        opened = self._offset + 1
        self._offset += 1
        self._skip_blanks()
        expression = self._expression()
        if not self._accept(")"):
            raise self._expected(f'")" for the "(" at position {opened}')
        return expression

    def _comparison(self) -> Expression:
        position = self._offset + 1
        self._comparisons += 1
        if self._comparisons > MAX_COMPARISONS:
            raise refused(position, f"there are more than {MAX_COMPARISONS} comparisons")
        for word in ("AND", "OR", "NOT"):
            if self._peek_keyword(word):
                raise self._expected(f"a field, not {word}")
        path = [self._take(_FIELD, "a field")]
        while self._text.startswith(".", self._offset):
            self._offset += 1
            quoted = self._quoted()
            path.append(self._take(_PART, 'a name after "."') if quoted is None else quoted)
        self._skip_blanks()
        match = _COMPARATOR.match(self._text, self._offset)
        if match is None:
            return Comparison(tuple(path), "", "", False, position, self._offset + 1)
        self._offset = match.end()
        self._skip_blanks()
        value_position = self._offset + 1
        text = self._quoted()
        value = self._take(_BARE, f'a value after "{match[0]}"') if text is None else text
        self._skip_blanks()
        return Comparison(tuple(path), match[0], value, text is not None, position, value_position)

    def _quoted(self) -> str | None:
        """Returns the quoted text at the current position, or None if there is none."""
        if self._offset >= len(self._text) or self._text[self._offset] not in "\"'":
            return None
        match = _QUOTED.match(self._text, self._offset)
        if match is None:
            raise refused(self._offset + 1, "the quotation that begins here does not end")
        self._offset = match.end()
        return _ESCAPED.sub(r"\1", match[1] if match[1] is not None else match[2])

    def _take(self, pattern: re.Pattern[str], expectation: str) -> str:
        match = pattern.match(self._text, self._offset)
        if match is None:
            raise self._expected(expectation)
        self._offset = match.end()
        return match[0]

    def _keyword(self, word: str) -> bool:
        if not self._peek_keyword(word):
            return False
        self._offset += len(word)
        self._skip_blanks()
        return True

    def _peek_keyword(self, word: str) -> bool:
        match = _KEYWORD.match(self._text, self._offset)
        return match is not None and match[0] == word

    def _accept(self, symbol: str) -> bool:
        if not self._text.startswith(symbol, self._offset):
            return False
        self._offset += len(symbol)
        self._skip_blanks()
        return True

    def _skip_blanks(self) -> None:
        match = _BLANK.match(self._text, self._offset)
        self._offset = match.end() if match is not None else self._offset

    def _expected(self, expectation: str) -> InvalidWrite:
        rest = self._text[self._offset : self._offset + 20]
        context = f'"{rest}" stands there' if rest else "the filter ends there"
        return refused(self._offset + 1, f"expected {expectation}; {context}")


Test = Callable[[Any], bool]

ORDERINGS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}

#: Longest duration: every unit once, with more digits than a time needs.
MAX_DURATION_LENGTH: Final = 64

_TIME = re.compile(
    r"(\d{4}-\d\d-\d\d)[Tt](\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?([Zz]|[+-]\d\d:\d\d)", re.ASCII
)


def time_of(text: str) -> tuple[int, bool] | None:
    """Parses an RFC 3339 time. Returns None if it is invalid. Returns the milliseconds since the epoch, rounded down,
    and whether the time has a smaller fraction.
    """
    match = _TIME.fullmatch(text)
    if match is None:
        return None
    offset = "+00:00" if match[4] in "zZ" else match[4]
    try:
        parsed = datetime.fromisoformat(f"{match[1]}T{match[2]}{offset}").astimezone(UTC)
    except (ValueError, OverflowError):
        return None
    nanoseconds = int((match[3] or "").ljust(9, "0"))
    milliseconds = int(parsed.timestamp()) * 1000 + nanoseconds // 1_000_000
    return milliseconds, nanoseconds % 1_000_000 > 0


def duration_of(text: str) -> float | None:
    """Returns the milliseconds of a duration such as 1h30m, or None if it is invalid."""
    return duration_ms(text) if len(text) <= MAX_DURATION_LENGTH else None


def text_test(value: str, comparator: str) -> Test:
    """Returns a test for texts. `*` matches any text, except with the operators `<`, `<=`, `>` and `>=`."""
    compare = ORDERINGS.get(comparator)
    if compare is not None:
        return lambda actual: bool(compare(actual, value))
    if "*" in value:
        return _pattern_test(value.split("*"))
    return lambda actual: bool(actual == value)


def _pattern_test(pieces: list[str]) -> Test:
    """Returns a test for texts that consist of these pieces with any text between them. It searches one piece after the
    other, so many wildcards cost no more than one. A regular expression would try every way to divide the text.
    """
    first, *middle, last = pieces

    def fits(actual: str) -> bool:
        if not actual.startswith(first):
            return False
        position = len(first)
        for piece in middle:
            index = actual.find(piece, position)
            if index < 0:
                return False
            position = index + len(piece)
        return actual.endswith(last) and position + len(last) <= len(actual)

    return fits


def version_test(text: str, comparator: str) -> Test | None:
    """Returns a test for versions by SemVer precedence; None if the text is no version and needs an order."""
    if "*" in text and comparator not in ORDERINGS:
        test = text_test(text, "=")

        def fits(actual: str) -> bool:
            parsed = read_version(actual)
            return test(actual) or (
                parsed is not None
                and bool(parsed.component)
                and test(actual.strip()[len(parsed.component) + 1 :])
            )

        return fits
    operand = read_version(text)
    if operand is None:
        if comparator in ORDERINGS:
            return None
        return lambda actual: bool(actual == text)
    compare = ORDERINGS.get(comparator)

    def holds(actual: str) -> bool:
        actual_version = read_version(actual)
        if actual_version is None or not _comparable(actual_version, operand):
            return False
        if compare is not None:
            return bool(compare(_precedence(actual_version), _precedence(operand)))
        same_build = not operand.build or operand.build == actual_version.build
        return same_build and _precedence(actual_version) == _precedence(operand)

    return holds


def _comparable(one: Version, other: Version) -> bool:
    return not one.component or not other.component or one.component == other.component


def _precedence(version: Version) -> Any:
    return version.release, prerelease_key(version.prerelease)
