"""Parses the version ranges used by advisories and package managers, and checks versions against them.

Three notations are supported:

- `vers` URIs, or just their constraints: ">=1.0|<1.2" (purl-spec, VERS).
- Intervals: "[1.0,1.2)".
- Comparators: ">=1.0 <1.2 || 2.x", including each package manager's extensions.

Other notations and unsatisfiable ranges are rejected with a message that quotes the invalid part, so a range is never
silently misinterpreted.
"""

import enum
import re
from collections.abc import Callable, Iterator
from functools import cmp_to_key
from itertools import pairwise
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from controller.features.supply.sboms.version_schemes import VersionScheme
from souverix.formatting import quote_truncated

#: Maximum number of constraints in a range.
MAX_CONSTRAINTS: Final = 64

#: Defined using only "<", because in some libraries equivalent versions (Debian's 1.0-1 and 1.0-01) are not "==".
_COMPARISONS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "<": lambda key, bound: key < bound,
    "<=": lambda key, bound: not bound < key,
    ">": lambda key, bound: bound < key,
    ">=": lambda key, bound: not key < bound,
    "=": lambda key, bound: not (key < bound or bound < key),
    "!=": lambda key, bound: key < bound or bound < key,
}
#: The operator that compares versions as strings.
_STRING_EQUALITY: Final = "==="
_LOWER_BOUND_COMPARATORS: Final = (">", ">=")
_UPPER_BOUND_COMPARATORS: Final = ("<", "<=")

_CONSTRAINT: Final = re.compile(r"(===|<=|>=|!=|==|<<|>>|<>|~>|~=|=|<|>|\^|~)?\s*([0-9A-Za-z][^\s,|<>=!()\[\]]*)")
_BARE_VERSION: Final = re.compile(r"[0-9A-Za-z][^\s,|<>=!()\[\]]*")
_SEPARATOR: Final = re.compile(r"\s*,\s*|\s+|(?=[<>=!])")
_HYPHEN_RANGE_PATTERN: Final = re.compile(r"(\S+)\s+-\s+(\S+)")
_INTERVAL: Final = re.compile(r"([\[(])\s*([^\s,()\[\]]*)\s*(,?)\s*([^\s,()\[\]]*)\s*([\])])")
#: Comparators in brackets, as written by Conan, "[>=1.0 <2.0]", and Debian, "(>= 1.0)".
_BRACKETED_RANGE_PATTERN: Final = re.compile(r"\[(\s*[<>=^~][^\[\]()]*)\]|\((\s*[<>=^~][^\[\]()]*)\)")
_WILDCARD_VERSION_PATTERN: Final = re.compile(r"(\d+(?:\.\d+)*)(?:\.[xX*])+")
_NUMERIC_PREFIX_PATTERN: Final = re.compile(r"v?(\d+(?:\.\d+)*)(.*)")


class InRange(enum.Enum):
    """Whether a version is in a range."""

    YES = "YES"
    NO = "NO"
    #: The package type has no known version scheme, or the version is invalid in that scheme.
    UNKNOWN = "UNKNOWN"


class InvalidRange(ValueError):
    """A version range is malformed or unsatisfiable."""


class Constraint(NamedTuple):
    """A bound, consisting of a comparator, the version's sort key and the original version string."""

    comparator: str
    key: Any
    text: str

    def __str__(self) -> str:
        return self.comparator + self.text


#: Sorts by version. Some keys support only "<".
_BY_VERSION: Final = cmp_to_key(
    lambda one, other: (other.key < one.key) - (one.key < other.key)  # type: ignore[attr-defined]
)

#: Constraints that must all hold.
Conjunction = tuple[Constraint, ...]


class VersionRange:
    """A version range for one package type. A version is in the range if it satisfies any of the conjunctions."""

    def __init__(self, scheme: VersionScheme | None, conjunctions: tuple[Conjunction, ...]) -> None:
        self._scheme = scheme
        self._conjunctions = conjunctions

    @property
    def scheme(self) -> str:
        """The version scheme's name, or an empty string if unknown."""
        return self._scheme.name if self._scheme is not None else ""

    def evaluate(self, version: str) -> InRange:
        """Returns whether a version is in the range."""
        if () in self._conjunctions:
            return InRange.YES
        if self._scheme is None:
            is_exact_match = any(constraint.text == version for constraint, *_ in self._conjunctions)
            return InRange.YES if is_exact_match else InRange.UNKNOWN
        conjunctions = list(_apply_string_equality(self._conjunctions, version))
        if () in conjunctions:
            return InRange.YES
        if not conjunctions:
            return InRange.NO
        try:
            key = self._scheme.key(version)
            is_in_range = any(_satisfies(conjunction, key, self._scheme) for conjunction in conjunctions)
        except TypeError, ValueError:
            return InRange.UNKNOWN
        return InRange.YES if is_in_range else InRange.NO


def _apply_string_equality(conjunctions: tuple[Conjunction, ...], version: str) -> Iterator[Conjunction]:
    """Yields the conjunctions whose "===" constraints match `version`, with those constraints removed."""
    for conjunction in conjunctions:
        if all(
            constraint.text.lower() == version.lower()
            for constraint in conjunction
            if constraint.comparator == _STRING_EQUALITY
        ):
            yield tuple(constraint for constraint in conjunction if constraint.comparator != _STRING_EQUALITY)


def _satisfies(conjunction: Conjunction, key: Any, scheme: VersionScheme) -> bool:
    return all(_COMPARISONS[bound.comparator](scheme.aligned(key, bound.key), bound.key) for bound in conjunction)


def every_version(scheme: VersionScheme | None) -> VersionRange:
    """Returns the range of all versions, valid or not."""
    return VersionRange(scheme, ((),))


def one_version(version: str, scheme: VersionScheme | None) -> VersionRange:
    """Returns a single-version range. If the version cannot be parsed, all other versions evaluate to UNKNOWN."""
    try:
        key = scheme.key(version) if scheme is not None else None
    except ValueError:
        scheme = key = None
    return VersionRange(scheme, ((Constraint("=", key, version),),))


def parse_range(text: str, scheme: VersionScheme) -> VersionRange:
    """Parses a range in any notation except a complete `vers` URI. Raises `InvalidRange`."""
    if re.search(r"(?<!\|)\|(?!\|)", text):
        return parse_constraints(text, scheme)
    if len(_CONSTRAINT.findall(text)) > MAX_CONSTRAINTS:
        raise InvalidRange(f"too many constraints (limit {MAX_CONSTRAINTS})")
    parser = _RangeParser(scheme)
    bracket_match = _BRACKETED_RANGE_PATTERN.fullmatch(text)
    if bracket_match is not None:
        text = bracket_match[1] or bracket_match[2]
    elif _INTERVAL.match(text):
        return VersionRange(scheme, tuple(parser.parse_intervals(text)))
    return VersionRange(scheme, tuple(parser.parse_conjunction(part.strip()) for part in text.split("||")))


def parse_constraints(text: str, scheme: VersionScheme) -> VersionRange:
    """Parses the constraints of a `vers` URI. Raises `InvalidRange` if they violate the VERS specification."""
    parts = "".join(text.split()).split("|")
    if len(parts) > MAX_CONSTRAINTS:
        raise InvalidRange(f"too many constraints (limit {MAX_CONSTRAINTS})")
    parser = _RangeParser(scheme)
    constraints = sorted(map(parser.parse_vers_constraint, parts), key=_BY_VERSION)
    for first, second in pairwise(constraints):
        if _COMPARISONS["="](first.key, second.key):
            raise InvalidRange(
                f"{str(first)!r} and {str(second)!r} refer to the same version; VERS allows only one "
                "constraint per version"
            )
    exclusions = tuple(constraint for constraint in constraints if constraint.comparator == "!=")
    inclusions = [constraint for constraint in constraints if constraint.comparator != "!="]
    for first, second in pairwise(inclusions):
        if first.comparator == "=" and second.comparator in _UPPER_BOUND_COMPARATORS:
            raise InvalidRange(
                f"{str(first)!r} is already included in {str(second)!r}; VERS does not allow redundant constraints"
            )
    bounds = [constraint for constraint in inclusions if constraint.comparator != "="]
    for first, second in pairwise(bounds):
        if (first.comparator in _LOWER_BOUND_COMPARATORS) == (second.comparator in _LOWER_BOUND_COMPARATORS):
            raise InvalidRange(
                f"{str(first)!r} is followed by {str(second)!r}, but VERS requires lower and upper "
                "bounds to alternate; remove the redundant bound"
            )
    conjunctions: list[Conjunction] = [(constraint,) for constraint in inclusions if constraint.comparator == "="]
    if bounds and bounds[0].comparator in _UPPER_BOUND_COMPARATORS:
        conjunctions.append((bounds.pop(0),))
    conjunctions.extend(tuple(bounds[index : index + 2]) for index in range(0, len(bounds), 2))
    return VersionRange(scheme, tuple((*conjunction, *exclusions) for conjunction in conjunctions or [()]))


class _RangeParser:
    """Parses the bounds of one version scheme."""

    def __init__(self, scheme: VersionScheme) -> None:
        self._scheme = scheme
        self._notation = scheme.notation

    def parse_vers_constraint(self, text: str) -> Constraint:
        """Parses one VERS constraint: an optional comparator, and a version that may be percent-encoded."""
        match = _CONSTRAINT.fullmatch(text)
        if match is None or (match[1] or "=") not in _COMPARISONS:
            raise InvalidRange(f"{quote_truncated(text)} is not a valid constraint; expected a value such as '<1.2.3'")
        comparator, version = match[1] or "=", unquote(match[2])
        if self._notation.partial and _is_partial(version) and comparator in ("<", ">="):
            version = _format_version(_parse_numbers(version))
        return self._parse_bound(comparator, version)

    def parse_intervals(self, text: str) -> Iterator[Conjunction]:
        """Parses intervals, separated by commas: "[1.0,2.0)", "(,1.5]", "[1.2]"."""
        position = 0
        while match := _INTERVAL.match(text, position):
            opening, low, comma, high, closing = match.groups()
            if not comma:
                if not low or high or (opening, closing) != ("[", "]"):
                    raise InvalidRange(
                        f"{quote_truncated(match[0])} is not a valid interval; "
                        "expected a value such as '[1.0,2.0)' or '[1.5]'"
                    )
                yield (self._parse_bound("=", low),)
            else:
                bounds = []
                if low:
                    bounds.append(self._parse_bound(">=" if opening == "[" else ">", low))
                if high:
                    bounds.append(self._parse_bound("<=" if closing == "]" else "<", high))
                yield _require_satisfiable(tuple(bounds))
            position = match.end()
            separator = re.compile(r"\s*(,|\|\|)\s*(?=[\[(])").match(text, position)
            if separator is None:
                break
            position = separator.end()
        if text[position:].strip():
            raise InvalidRange(
                f"{quote_truncated(text[position:].strip())} is not a valid interval; "
                "expected a value such as '[1.0,2.0)'"
            )

    def parse_conjunction(self, text: str) -> Conjunction:
        """Parses comparators that must all hold, separated by spaces or commas."""
        hyphens = _HYPHEN_RANGE_PATTERN.fullmatch(text)
        if hyphens and self._notation.hyphens:
            low, high = hyphens.groups()
            return _require_satisfiable((*self._expand_operator(">=", low), *self._inclusive_upper_bound(high)))
        bounds: list[Constraint] = []
        position = 0
        while True:
            match = _CONSTRAINT.match(text, position)
            if match is None:
                raise InvalidRange(
                    f"{quote_truncated(text[position:])} is not a valid constraint; expected a value such as '<1.2.3'"
                )
            bounds.extend(self._expand_operator(match[1] or "", match[2]))
            position = match.end()
            if position == len(text):
                break
            separator = _SEPARATOR.match(text, position)
            if separator is None:
                raise InvalidRange(f"unexpected {quote_truncated(text[position:])} after a constraint")
            position = separator.end()
        if self._notation.bare and _BARE_VERSION.fullmatch(text):
            raise InvalidRange(
                f"{quote_truncated(text)} without an operator is ambiguous for {self._scheme.name}; use "
                f"{self._notation.bare.format(text[:80])}"
            )
        return _require_satisfiable(tuple(bounds))

    def _expand_operator(self, operator: str, text: str) -> Conjunction:
        """Converts an operator and version, such as "^1.2" or "1.x", to basic lower and upper bounds."""
        notation = self._notation
        comparator = "=" if operator in ("", "==") else notation.comparators.get(operator, operator)
        if comparator == _STRING_EQUALITY and operator in notation.comparators:
            return (Constraint(_STRING_EQUALITY, None, text),)
        series = _WILDCARD_VERSION_PATTERN.fullmatch(text)
        if series is not None and notation.wildcards:
            if comparator != "=":
                raise InvalidRange(
                    f"{quote_truncated(operator + text)} combines an operator with a wildcard; specify a full version"
                )
            low = series[1] + ("" if notation.partial else notation.lowest)
            return self._series_bounds(low, len(series[1].split(".")))
        numbers = _parse_numbers(text)
        if comparator in notation.series and numbers:
            return self._series_bounds(text, notation.series[comparator](numbers))
        if comparator not in _COMPARISONS:
            raise InvalidRange(f"operator {comparator!r} is not supported for {self._scheme.name} versions")
        if notation.partial and _is_partial(text):
            if comparator == "=":
                return self._series_bounds(text, len(numbers))
            if comparator == "!=":
                raise InvalidRange(
                    f"{quote_truncated(operator + text)} excludes a partial version; specify a full version"
                )
            if comparator == "<=":
                return self._inclusive_upper_bound(text)
            if comparator == ">":
                return (self._parse_bound(">=", _format_version(_bump(numbers, len(numbers)))),)
            text = _format_version(numbers) + (notation.lowest if comparator == "<" else "")
        return (self._parse_bound(comparator, text),)

    def _series_bounds(self, text: str, length: int) -> Conjunction:
        """Returns bounds for the versions from `text` onward that share its first `length` numbers."""
        numbers = _parse_numbers(text)
        low = _format_version(numbers) if self._notation.partial and _is_partial(text) else text
        return self._parse_bound(">=", low), self._exclusive_upper_bound(_bump(numbers, length))

    def _inclusive_upper_bound(self, text: str) -> Conjunction:
        """Returns an inclusive upper bound. A partial version such as "1.2" includes all of 1.2.x."""
        if _is_partial(text):
            numbers = _parse_numbers(text)
            return (self._exclusive_upper_bound(_bump(numbers, len(numbers))),)
        return (self._parse_bound("<=", text),)

    def _exclusive_upper_bound(self, numbers: list[int]) -> Constraint:
        return self._parse_bound("<", _format_version(numbers) + self._notation.lowest)

    def _parse_bound(self, comparator: str, version: str) -> Constraint:
        try:
            return Constraint(comparator, self._scheme.key(version), version)
        except ValueError as error:
            raise InvalidRange(f"{quote_truncated(version)} is not a valid {self._scheme.name} version") from error


def _require_satisfiable(bounds: Conjunction) -> Conjunction:
    """Returns `bounds` unchanged, or raises `InvalidRange` if no version can satisfy them all."""
    for low in bounds:
        for high in bounds:
            if low.comparator not in (*_LOWER_BOUND_COMPARATORS, "=") or high.comparator not in (
                *_UPPER_BOUND_COMPARATORS,
                "=",
            ):
                continue
            is_strict = low.comparator == ">" or high.comparator == "<"
            if high.key < low.key or (is_strict and not low.key < high.key):
                raise InvalidRange(
                    f"no version satisfies both {str(low)!r} and {str(high)!r}; use '||' to separate alternatives"
                )
    return bounds


def _parse_numbers(version: str) -> list[int]:
    match = _NUMERIC_PREFIX_PATTERN.fullmatch(version)
    return [int(number) for number in match[1].split(".")] if match is not None else []


def _is_partial(version: str) -> bool:
    """Returns whether a version consists of only one or two numbers."""
    return re.fullmatch(r"v?\d+(\.\d+)?", version) is not None


def _bump(numbers: list[int], length: int) -> list[int]:
    """Returns the first `length` numbers, with the last number incremented."""
    return [*numbers[: length - 1], numbers[length - 1] + 1]


def _format_version(numbers: list[int]) -> str:
    """Formats a version, padding it with zeros to at least three numbers."""
    return ".".join(map(str, [*numbers, 0, 0][: max(3, len(numbers))]))
