"""Parses a filter expression into a syntax tree. Field names are validated later, during compilation.

The grammar follows AIP-160 (google.aip.dev/160). Conditions are joined by `AND` or whitespace. `OR` binds more tightly
than `AND`. `NOT` and `-` negate, parentheses group, and `:` is the "has" operator. Functions and bare values are not
supported.
"""

import operator
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from federation.errors import InvalidWrite
from souverix.formatting import parse_duration_ms
from souverix.version_order import read_version

#: Maximum filter length, far more than a hand-written filter needs.
MAX_FILTER_BYTES: Final = 4096

#: Maximum number of comparisons per filter. Each comparison scans all nodes.
MAX_COMPARISONS: Final = 64

#: Maximum nesting depth of parentheses and negations.
MAX_DEPTH: Final = 32

_WHITESPACE = re.compile(r"\s*")
_COMPARATOR = re.compile(r"<=|>=|!=|=|<|>|:")
_FIELD = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_PART = re.compile(r"[A-Za-z0-9_/-]+")
_KEYWORD = re.compile(r"(?:AND|OR|NOT)(?![A-Za-z0-9_./-])")
#: An unquoted value. It extends to the next whitespace or parenthesis, so timestamps and versions need no quotes.
_BARE = re.compile(r"""[^\s()"'<>=!]+""")
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*)"|' + r"'((?:[^'\\]|\\.)*)'", re.DOTALL)
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Comparison:
    """A comparison. `position` and `value_position` are the 1-based offsets of its field and value in the filter."""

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

    operand: Expression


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
    """Parses a filter. An empty filter matches everything. Raises `InvalidWrite` if it is malformed or too large."""
    size_bytes = len(text.encode())
    if size_bytes > MAX_FILTER_BYTES:
        raise InvalidWrite(f"filter is too long: {size_bytes} bytes (limit {MAX_FILTER_BYTES})", field="filter")
    return _Parser(text).parse()


def iter_comparisons(expression: Expression) -> Iterator[Comparison]:
    """Yields the comparisons in an expression, from left to right."""
    if isinstance(expression, Comparison):
        yield expression
    else:
        for part in [expression.operand] if isinstance(expression, Negation) else expression.parts:
            yield from iter_comparisons(part)


def filter_error(position: int, message: str) -> InvalidWrite:
    """Builds an error that points to a 1-based position in the filter."""
    return InvalidWrite(f"invalid filter at position {position}: {message}", field="filter")


class _Parser:
    """A recursive-descent parser for one filter expression."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._offset = 0
        self._comparison_count = 0
        self._depth = 0

    def parse(self) -> Expression:
        self._skip_whitespace()
        if self._offset == len(self._text):
            return Conjunction(())
        expression = self._parse_expression()
        if self._offset < len(self._text):
            raise self._syntax_error("a field, AND, OR, or end of input")
        return expression

    def _parse_expression(self) -> Expression:
        """Parses factors joined by AND or whitespace."""
        parts = [self._parse_factor()]
        while True:
            if self._accept_keyword("AND"):
                parts.append(self._parse_factor())
            elif self._offset < len(self._text) and self._text[self._offset] != ")":
                if self._peek_keyword("OR"):
                    raise self._syntax_error("a field before OR")
                parts.append(self._parse_factor())
            else:
                return parts[0] if len(parts) == 1 else Conjunction(tuple(parts))

    def _parse_factor(self) -> Expression:
        parts = [self._parse_term()]
        while self._accept_keyword("OR"):
            parts.append(self._parse_term())
        return parts[0] if len(parts) == 1 else Disjunction(tuple(parts))

    def _parse_term(self) -> Expression:
        is_negated = self._accept_keyword("NOT") or self._accept("-")
        if is_negated or self._text.startswith("(", self._offset):
            self._depth += 1
            if self._depth > MAX_DEPTH:
                raise filter_error(self._offset + 1, f"expression is nested too deeply (limit {MAX_DEPTH})")
            expression = self._parse_term() if is_negated else self._parse_group()
            self._depth -= 1
            return Negation(expression) if is_negated else expression
        return self._parse_comparison()

    def _parse_group(self) -> Expression:
        open_position = self._offset + 1
        self._offset += 1
        self._skip_whitespace()
        expression = self._parse_expression()
        if not self._accept(")"):
            raise self._syntax_error(f'")" to close the "(" at position {open_position}')
        return expression

    def _parse_comparison(self) -> Expression:
        position = self._offset + 1
        self._comparison_count += 1
        if self._comparison_count > MAX_COMPARISONS:
            raise filter_error(position, f"too many comparisons (limit {MAX_COMPARISONS})")
        for word in ("AND", "OR", "NOT"):
            if self._peek_keyword(word):
                raise self._syntax_error(f"a field before {word}")
        path = [self._expect(_FIELD, "a field")]
        while self._text.startswith(".", self._offset):
            self._offset += 1
            quoted = self._parse_quoted()
            path.append(self._expect(_PART, 'a name after "."') if quoted is None else quoted)
        self._skip_whitespace()
        match = _COMPARATOR.match(self._text, self._offset)
        if match is None:
            return Comparison(tuple(path), "", "", False, position, self._offset + 1)
        self._offset = match.end()
        self._skip_whitespace()
        value_position = self._offset + 1
        text = self._parse_quoted()
        value = self._expect(_BARE, f'a value after "{match[0]}"') if text is None else text
        self._skip_whitespace()
        return Comparison(tuple(path), match[0], value, text is not None, position, value_position)

    def _parse_quoted(self) -> str | None:
        """Consumes and unescapes a quoted string, or returns None if the next token is not quoted."""
        if self._offset >= len(self._text) or self._text[self._offset] not in "\"'":
            return None
        match = _QUOTED.match(self._text, self._offset)
        if match is None:
            raise filter_error(self._offset + 1, "unterminated quoted string")
        self._offset = match.end()
        return _ESCAPED.sub(r"\1", match[1] if match[1] is not None else match[2])

    def _expect(self, pattern: re.Pattern[str], expectation: str) -> str:
        match = pattern.match(self._text, self._offset)
        if match is None:
            raise self._syntax_error(expectation)
        self._offset = match.end()
        return match[0]

    def _accept_keyword(self, word: str) -> bool:
        if not self._peek_keyword(word):
            return False
        self._offset += len(word)
        self._skip_whitespace()
        return True

    def _peek_keyword(self, word: str) -> bool:
        match = _KEYWORD.match(self._text, self._offset)
        return match is not None and match[0] == word

    def _accept(self, symbol: str) -> bool:
        if not self._text.startswith(symbol, self._offset):
            return False
        self._offset += len(symbol)
        self._skip_whitespace()
        return True

    def _skip_whitespace(self) -> None:
        match = _WHITESPACE.match(self._text, self._offset)
        self._offset = match.end() if match is not None else self._offset

    def _syntax_error(self, expectation: str) -> InvalidWrite:
        remaining_text = self._text[self._offset : self._offset + 20]
        context = f'got "{remaining_text}"' if remaining_text else "got end of input"
        return filter_error(self._offset + 1, f"expected {expectation}, {context}")


ValuePredicate = Callable[[Any], bool]

ORDERINGS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}

#: Maximum length of a duration string. Enough to use every unit with many digits.
MAX_DURATION_LENGTH: Final = 64

_TIME = re.compile(r"(\d{4}-\d\d-\d\d)[Tt](\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?([Zz]|[+-]\d\d:\d\d)", re.ASCII)


def parse_time(text: str) -> tuple[int, bool] | None:
    """Parses an RFC 3339 timestamp.

    Returns:
        The milliseconds since the epoch and whether they were rounded down, or None if the timestamp is invalid.
    """
    match = _TIME.fullmatch(text)
    if match is None:
        return None
    offset = "+00:00" if match[4] in "zZ" else match[4]
    try:
        parsed = datetime.fromisoformat(f"{match[1]}T{match[2]}{offset}").astimezone(UTC)
    except ValueError, OverflowError:
        return None
    nanoseconds = int((match[3] or "").ljust(9, "0"))
    milliseconds = int(parsed.timestamp()) * 1000 + nanoseconds // 1_000_000
    return milliseconds, nanoseconds % 1_000_000 > 0


def parse_duration(text: str) -> float | None:
    """Parses a duration such as 1h30m into milliseconds. Returns None if it is invalid."""
    return parse_duration_ms(text) if len(text) <= MAX_DURATION_LENGTH else None


def text_predicate(value: str, comparator: str) -> ValuePredicate:
    """Builds a string predicate. `*` is a wildcard, except with the operators `<`, `<=`, `>` and `>=`."""
    compare = ORDERINGS.get(comparator)
    if compare is not None:
        return lambda actual: bool(compare(actual, value))
    if "*" in value:
        return _wildcard_predicate(value.split("*"))
    return lambda actual: bool(actual == value)


def _wildcard_predicate(segments: list[str]) -> ValuePredicate:
    """Builds a wildcard matcher from the literal segments between the wildcards.

    Segments are matched from left to right, which avoids the backtracking of a regular expression.
    """
    first, *middle, last = segments

    def matches(actual_value: str) -> bool:
        if not actual_value.startswith(first):
            return False
        position = len(first)
        for segment in middle:
            index = actual_value.find(segment, position)
            if index < 0:
                return False
            position = index + len(segment)
        return actual_value.endswith(last) and position + len(last) <= len(actual_value)

    return matches


def build_version_predicate(text: str, comparator: str) -> ValuePredicate | None:
    """Builds a predicate that compares versions by precedence.

    Returns None if `comparator` is an ordering operator and `text` is not a valid version.
    """
    if "*" in text and comparator not in ORDERINGS:
        predicate = text_predicate(text, "=")

        def matches_pattern(actual_value: str) -> bool:
            parsed = read_version(actual_value)
            return predicate(actual_value) or (
                parsed is not None
                and bool(parsed.component)
                and predicate(actual_value.strip()[len(parsed.component) + 1 :])
            )

        return matches_pattern
    operand = read_version(text)
    if operand is None:
        if comparator in ORDERINGS:
            return None
        return lambda actual_value: bool(actual_value == text)
    compare = ORDERINGS.get(comparator)

    def matches_version(actual_value: str) -> bool:
        actual_version = read_version(actual_value)
        if actual_version is None or not actual_version.is_comparable_to(operand):
            return False
        if compare is None:
            return actual_version.satisfies(operand)
        return bool(compare(actual_version.precedence, operand.precedence))

    return matches_version
