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

from controller.fleet.twin.versions import Version, prerelease_key, read_version
from federation.errors import InvalidWrite
from souverix.formatting import duration_ms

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
        self._at = 0
        self._comparisons = 0
        self._depth = 0

    def whole(self) -> Expression:
        self._skip_blanks()
        if self._at == len(self._text):
            return Conjunction(())
        found = self._expression()
        if self._at < len(self._text):
            raise self._expected("a field, AND, OR, or the end")
        return found

    def _expression(self) -> Expression:
        """Parses factors joined by AND or by blanks."""
        parts = [self._factor()]
        while True:
            if self._keyword("AND"):
                parts.append(self._factor())
            elif self._at < len(self._text) and self._text[self._at] != ")":
                if self._sees_keyword("OR"):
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
        negated = self._keyword("NOT") or self._sign("-")
        if negated or self._text.startswith("(", self._at):
            self._depth += 1
            if self._depth > MAX_DEPTH:
                raise refused(self._at + 1, f"parentheses nest deeper than {MAX_DEPTH}")
            found = self._term() if negated else self._group()
            self._depth -= 1
            return Negation(found) if negated else found
        return self._comparison()

    def _group(self) -> Expression:
        opened = self._at + 1
        self._at += 1
        self._skip_blanks()
        found = self._expression()
        if not self._sign(")"):
            raise self._expected(f'")" for the "(" at position {opened}')
        return found

    def _comparison(self) -> Expression:
        position = self._at + 1
        self._comparisons += 1
        if self._comparisons > MAX_COMPARISONS:
            raise refused(position, f"there are more than {MAX_COMPARISONS} comparisons")
        for word in ("AND", "OR", "NOT"):
            if self._sees_keyword(word):
                raise self._expected(f"a field, not {word}")
        path = [self._take(_FIELD, "a field")]
        while self._text.startswith(".", self._at):
            self._at += 1
            quoted = self._quoted()
            path.append(self._take(_PART, 'a name after "."') if quoted is None else quoted)
        self._skip_blanks()
        found = _COMPARATOR.match(self._text, self._at)
        if found is None:
            return Comparison(tuple(path), "", "", False, position, self._at + 1)
        self._at = found.end()
        self._skip_blanks()
        value_position = self._at + 1
        text = self._quoted()
        value = self._take(_BARE, f'a value after "{found[0]}"') if text is None else text
        self._skip_blanks()
        return Comparison(tuple(path), found[0], value, text is not None, position, value_position)

    def _quoted(self) -> str | None:
        """Returns the quoted text at the current position, or None if there is none."""
        if self._at >= len(self._text) or self._text[self._at] not in "\"'":
            return None
        found = _QUOTED.match(self._text, self._at)
        if found is None:
            raise refused(self._at + 1, "the quotation that begins here does not end")
        self._at = found.end()
        return _ESCAPED.sub(r"\1", found[1] if found[1] is not None else found[2])

    def _take(self, pattern: re.Pattern[str], what: str) -> str:
        found = pattern.match(self._text, self._at)
        if found is None:
            raise self._expected(what)
        self._at = found.end()
        return found[0]

    def _keyword(self, word: str) -> bool:
        if not self._sees_keyword(word):
            return False
        self._at += len(word)
        self._skip_blanks()
        return True

    def _sees_keyword(self, word: str) -> bool:
        found = _KEYWORD.match(self._text, self._at)
        return found is not None and found[0] == word

    def _sign(self, sign: str) -> bool:
        if not self._text.startswith(sign, self._at):
            return False
        self._at += len(sign)
        self._skip_blanks()
        return True

    def _skip_blanks(self) -> None:
        found = _BLANK.match(self._text, self._at)
        self._at = found.end() if found is not None else self._at

    def _expected(self, what: str) -> InvalidWrite:
        rest = self._text[self._at : self._at + 20]
        stands = f'"{rest}" stands there' if rest else "the filter ends there"
        return refused(self._at + 1, f"expected {what}; {stands}")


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
    found = _TIME.fullmatch(text)
    if found is None:
        return None
    offset = "+00:00" if found[4] in "zZ" else found[4]
    try:
        parsed = datetime.fromisoformat(f"{found[1]}T{found[2]}{offset}").astimezone(UTC)
    except (ValueError, OverflowError):
        return None
    nanoseconds = int((found[3] or "").ljust(9, "0"))
    milliseconds = int(parsed.timestamp()) * 1000 + nanoseconds // 1_000_000
    return milliseconds, nanoseconds % 1_000_000 > 0


def duration_of(text: str) -> float | None:
    """Returns the milliseconds of a duration such as 1h30m, or None if it is invalid."""
    return duration_ms(text) if len(text) <= MAX_DURATION_LENGTH else None


def text_test(value: str, sign: str) -> Test:
    """Returns a test for texts. `*` matches any text, except with the operators `<`, `<=`, `>` and `>=`."""
    compare = ORDERINGS.get(sign)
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
            place = actual.find(piece, position)
            if place < 0:
                return False
            position = place + len(piece)
        return actual.endswith(last) and position + len(last) <= len(actual)

    return fits


def version_test(text: str, sign: str) -> Test | None:
    """Returns a test for versions by SemVer precedence; None if the text is no version and needs an order."""
    if "*" in text and sign not in ORDERINGS:
        test = text_test(text, "=")

        def fits(actual: str) -> bool:
            read = read_version(actual)
            return test(actual) or (
                read is not None
                and bool(read.component)
                and test(actual.strip()[len(read.component) + 1 :])
            )

        return fits
    wanted = read_version(text)
    if wanted is None:
        if sign in ORDERINGS:
            return None
        return lambda actual: bool(actual == text)
    compare = ORDERINGS.get(sign)

    def holds(actual: str) -> bool:
        found = read_version(actual)
        if found is None or not _comparable(found, wanted):
            return False
        if compare is not None:
            return bool(compare(_precedence(found), _precedence(wanted)))
        same_build = not wanted.build or wanted.build == found.build
        return same_build and _precedence(found) == _precedence(wanted)

    return holds


def _comparable(one: Version, other: Version) -> bool:
    return not one.component or not other.component or one.component == other.component


def _precedence(version: Version) -> Any:
    return version.release, prerelease_key(version.prerelease)
