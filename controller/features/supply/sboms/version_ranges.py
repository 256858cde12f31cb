"""Parses version ranges of advisories and package managers, and checks versions against them.

Three notations are supported:

- `vers` URIs, and their constraints alone: ">=1.0|<1.2" (purl-spec, VERS).
- Intervals: "[1.0,1.2)".
- Comparators: ">=1.0 <1.2 || 2.x", with the extensions of the scheme's own package manager.

Anything else, and a range that no version can fulfil, is refused with a message that quotes the faulty part. A range is
never silently read as a different one.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable, Iterator
from functools import cmp_to_key
from itertools import pairwise
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from controller.features.supply.sboms.version_schemes import Scheme

#: Most constraints in a range.
MAX_CONSTRAINTS: Final = 64

#: Uses only "<": some libraries order two versions the same, but do not call them equal, such as Debian's 1.0-1 and
#: 1.0-01.
_COMPARISONS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "<": lambda key, bound: key < bound,
    "<=": lambda key, bound: not bound < key,
    ">": lambda key, bound: bound < key,
    ">=": lambda key, bound: not key < bound,
    "=": lambda key, bound: not (key < bound or bound < key),
    "!=": lambda key, bound: key < bound or bound < key,
}
#: Compares versions as texts, not by their order.
_SPELLED: Final = "==="
_LOWER: Final = (">", ">=")
_UPPER: Final = ("<", "<=")

_CONSTRAINT: Final = re.compile(
    r"(===|<=|>=|!=|==|<<|>>|<>|~>|~=|=|<|>|\^|~)?\s*([0-9A-Za-z][^\s,|<>=!()\[\]]*)"
)
_VERSION_ALONE: Final = re.compile(r"[0-9A-Za-z][^\s,|<>=!()\[\]]*")
_SEPARATOR: Final = re.compile(r"\s*,\s*|\s+|(?=[<>=!])")
_HYPHENS: Final = re.compile(r"(\S+)\s+-\s+(\S+)")
_INTERVAL: Final = re.compile(r"([\[(])\s*([^\s,()\[\]]*)\s*(,?)\s*([^\s,()\[\]]*)\s*([\])])")
#: Comparators in brackets, as written by Conan, "[>=1.0 <2.0]", and Debian, "(>= 1.0)".
_WRAPPED: Final = re.compile(r"\[(\s*[<>=^~][^\[\]()]*)\]|\((\s*[<>=^~][^\[\]()]*)\)")
_SERIES: Final = re.compile(r"(\d+(?:\.\d+)*)(?:\.[xX*])+")
_NUMBERS: Final = re.compile(r"v?(\d+(?:\.\d+)*)(.*)")


class InRange(enum.Enum):
    """Whether a version is in a range."""

    YES = "YES"
    NO = "NO"
    #: Unknown: the package type has no known scheme, or the version is not valid in it.
    UNKNOWN = "UNKNOWN"


class BadRange(ValueError):
    """The range is not valid. The caller must correct it."""


class Constraint(NamedTuple):
    """One bound: a comparator, the key of a version, and the version as written."""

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
    """A range of versions of one package type. It contains a version that fulfils at least one of its conjunctions."""

    def __init__(self, scheme: Scheme | None, conjunctions: tuple[Conjunction, ...]) -> None:
        self._scheme = scheme
        self._conjunctions = conjunctions

    @property
    def scheme(self) -> str:
        """Name of the version scheme. Empty: unknown."""
        return self._scheme.name if self._scheme is not None else ""

    def evaluate(self, version: str) -> InRange:
        """Returns whether a version is in the range."""
        if () in self._conjunctions:
            return InRange.YES
        if self._scheme is None:
            is_named = any(each.text == version for each, *_ in self._conjunctions)
            return InRange.YES if is_named else InRange.UNKNOWN
        ordered = list(_ordered(self._conjunctions, version))
        if () in ordered:
            return InRange.YES
        if not ordered:
            return InRange.NO
        try:
            key = self._scheme.key(version)
            is_in_range = any(_hold(each, key, self._scheme) for each in ordered)
        except (TypeError, ValueError):
            return InRange.UNKNOWN
        return InRange.YES if is_in_range else InRange.NO


def _ordered(conjunctions: tuple[Conjunction, ...], version: str) -> Iterator[Conjunction]:
    """Yields the conjunctions whose "===" constraints hold for a version, without these constraints."""
    for each in conjunctions:
        if all(c.text.lower() == version.lower() for c in each if c.comparator == _SPELLED):
            yield tuple(c for c in each if c.comparator != _SPELLED)


def _hold(conjunction: Conjunction, key: Any, scheme: Scheme) -> bool:
    return all(
        _COMPARISONS[each.comparator](scheme.aligned(key, each.key), each.key)
        for each in conjunction
    )


def every_version(scheme: Scheme | None) -> VersionRange:
    """Returns the range of all versions, valid or not."""
    return VersionRange(scheme, ((),))


def one_version(version: str, scheme: Scheme | None) -> VersionRange:
    """Returns the range of one version. Without a scheme in which it is valid, all others give UNKNOWN."""
    try:
        key = scheme.key(version) if scheme is not None else None
    except ValueError:
        scheme = key = None
    return VersionRange(scheme, ((Constraint("=", key, version),),))


def parse_range(text: str, scheme: Scheme) -> VersionRange:
    """Parses a range in any notation except a complete `vers` URI. Raises `BadRange`."""
    if re.search(r"(?<!\|)\|(?!\|)", text):
        return parse_constraints(text, scheme)
    if len(_CONSTRAINT.findall(text)) > MAX_CONSTRAINTS:
        raise BadRange(f"a range holds at most {MAX_CONSTRAINTS} constraints")
    reader = _Reader(scheme)
    wrapped = _WRAPPED.fullmatch(text)
    if wrapped is not None:
        text = wrapped[1] or wrapped[2]
    elif _INTERVAL.match(text):
        return VersionRange(scheme, tuple(reader.intervals(text)))
    return VersionRange(
        scheme, tuple(reader.alternative(each.strip()) for each in text.split("||"))
    )


def parse_constraints(text: str, scheme: Scheme) -> VersionRange:
    """Parses the constraints of a `vers` URI. Raises `BadRange`, also for everything that VERS forbids."""
    pieces = "".join(text.split()).split("|")
    if len(pieces) > MAX_CONSTRAINTS:
        raise BadRange(f"a range holds at most {MAX_CONSTRAINTS} constraints")
    reader = _Reader(scheme)
    constraints = sorted(map(reader.vers, pieces), key=_BY_VERSION)
    for one, other in pairwise(constraints):
        if _COMPARISONS["="](one.key, other.key):
            raise BadRange(
                f"{str(one)!r} and {str(other)!r} name one version; VERS allows one constraint for each"
            )
    excluded = tuple(c for c in constraints if c.comparator == "!=")
    rest = [c for c in constraints if c.comparator != "!="]
    for one, other in pairwise(rest):
        if one.comparator == "=" and other.comparator in _UPPER:
            raise BadRange(
                f"{str(one)!r} is within {str(other)!r} already; VERS forbids to say both"
            )
    bounds = [c for c in rest if c.comparator != "="]
    for one, other in pairwise(bounds):
        if (one.comparator in _LOWER) == (other.comparator in _LOWER):
            raise BadRange(
                f"{str(one)!r} is followed by {str(other)!r}; in VERS lower and upper bounds take turns. "
                "Leave out the one that the other includes"
            )
    conjunctions: list[Conjunction] = [(c,) for c in rest if c.comparator == "="]
    if bounds and bounds[0].comparator in _UPPER:
        conjunctions.append((bounds.pop(0),))
    conjunctions.extend(tuple(bounds[index : index + 2]) for index in range(0, len(bounds), 2))
    return VersionRange(scheme, tuple((*each, *excluded) for each in conjunctions or [()]))


class _Reader:
    """Parses the bounds of one version scheme."""

    def __init__(self, scheme: Scheme) -> None:
        self._scheme = scheme
        self._notation = scheme.notation

    def vers(self, text: str) -> Constraint:
        """Parses one VERS constraint: an optional comparator, and a version that may be percent-encoded."""
        match = _CONSTRAINT.fullmatch(text)
        if match is None or (match[1] or "=") not in _COMPARISONS:
            raise BadRange(f"{text[:80]!r} is no constraint, such as '<1.2.3'")
        comparator, version = match[1] or "=", unquote(match[2])
        if self._notation.partial and _is_partial(version) and comparator in ("<", ">="):
            version = _joined(_numbers(version))
        return self._bound(comparator, version)

    def intervals(self, text: str) -> Iterator[Conjunction]:
        """Parses intervals, separated by commas: "[1.0,2.0)", "(,1.5]", "[1.2]"."""
        position = 0
        while match := _INTERVAL.match(text, position):
            opening, low, comma, high, closing = match.groups()
            if not comma:
                if not low or high or (opening, closing) != ("[", "]"):
                    raise BadRange(
                        f"{match[0][:80]!r} is no interval, such as '[1.0,2.0)' or '[1.5]'"
                    )
                yield (self._bound("=", low),)
            else:
                bounds = []
                if low:
                    bounds.append(self._bound(">=" if opening == "[" else ">", low))
                if high:
                    bounds.append(self._bound("<=" if closing == "]" else "<", high))
                yield _possible(tuple(bounds))
            position = match.end()
            separator = re.compile(r"\s*(,|\|\|)\s*(?=[\[(])").match(text, position)
            if separator is None:
                break
            position = separator.end()
        if text[position:].strip():
            raise BadRange(f"{text[position:].strip()[:80]!r} is no interval, such as '[1.0,2.0)'")

    def alternative(self, text: str) -> Conjunction:
        """Parses comparators that must all hold, separated by spaces or commas."""
        hyphens = _HYPHENS.fullmatch(text)
        if hyphens and self._notation.hyphens:
            low, high = hyphens.groups()
            return _possible((*self._comparator(">=", low), *self._up_to(high)))
        bounds: list[Constraint] = []
        position = 0
        while True:
            match = _CONSTRAINT.match(text, position)
            if match is None:
                raise BadRange(f"{text[position:][:80]!r} is no constraint, such as '<1.2.3'")
            bounds.extend(self._comparator(match[1] or "", match[2]))
            position = match.end()
            if position == len(text):
                break
            separator = _SEPARATOR.match(text, position)
            if separator is None:
                raise BadRange(f"{text[position:][:80]!r} does not belong in a range")
            position = separator.end()
        if self._notation.bare and _VERSION_ALONE.fullmatch(text):
            raise BadRange(
                f"{text[:80]!r} alone is no single version to {self._scheme.name}; "
                f"write {self._notation.bare.format(text[:80])}"
            )
        return _possible(tuple(bounds))

    def _comparator(self, sign: str, text: str) -> Conjunction:
        notation = self._notation
        comparator = "=" if sign in ("", "==") else notation.comparators.get(sign, sign)
        if comparator == _SPELLED and sign in notation.comparators:
            return (Constraint(_SPELLED, None, text),)
        series = _SERIES.fullmatch(text)
        if series is not None and notation.wildcards:
            if comparator != "=":
                raise BadRange(f"{(sign + text)[:80]!r} compares with a series; name a version")
            low = series[1] + ("" if notation.partial else notation.lowest)
            return self._series(low, len(series[1].split(".")))
        numbers = _numbers(text)
        if comparator in notation.series and numbers:
            return self._series(text, notation.series[comparator](numbers))
        if comparator not in _COMPARISONS:
            raise BadRange(f"{comparator!r} is not known of {self._scheme.name} versions")
        if notation.partial and _is_partial(text):
            if comparator == "=":
                return self._series(text, len(numbers))
            if comparator == "!=":
                raise BadRange(f"{(sign + text)[:80]!r} excludes a series; name a version")
            if comparator == "<=":
                return self._up_to(text)
            if comparator == ">":
                return (self._bound(">=", _joined(_next(numbers, len(numbers)))),)
            text = _joined(numbers) + (notation.lowest if comparator == "<" else "")
        return (self._bound(comparator, text),)

    def _series(self, text: str, length: int) -> Conjunction:
        """Returns the bounds from a version to the last one that begins with the same `length` numbers."""
        numbers = _numbers(text)
        low = _joined(numbers) if self._notation.partial and _is_partial(text) else text
        return (self._bound(">=", low), self._below(_next(numbers, length)))

    def _up_to(self, text: str) -> Conjunction:
        """Returns the upper bound of a version. For a partial version, this is the last one that begins with it."""
        if _is_partial(text):
            numbers = _numbers(text)
            return (self._below(_next(numbers, len(numbers))),)
        return (self._bound("<=", text),)

    def _below(self, numbers: list[int]) -> Constraint:
        return self._bound("<", _joined(numbers) + self._notation.lowest)

    def _bound(self, comparator: str, version: str) -> Constraint:
        try:
            return Constraint(comparator, self._scheme.key(version), version)
        except ValueError as error:
            raise BadRange(f"{version[:80]!r} is no {self._scheme.name} version") from error


def _possible(bounds: Conjunction) -> Conjunction:
    """Returns the bounds. Raises `BadRange` if no version fulfils them all: the author meant another range."""
    for low in bounds:
        for high in bounds:
            if low.comparator not in (*_LOWER, "=") or high.comparator not in (*_UPPER, "="):
                continue
            strict = low.comparator == ">" or high.comparator == "<"
            if high.key < low.key or (strict and not low.key < high.key):
                raise BadRange(
                    f"no version is both {str(low)!r} and {str(high)!r}; "
                    "'||' stands between ranges of which one is enough"
                )
    return bounds


def _numbers(version: str) -> list[int]:
    match = _NUMBERS.fullmatch(version)
    return [int(number) for number in match[1].split(".")] if match is not None else []


def _is_partial(version: str) -> bool:
    """Returns whether a version consists of only one or two numbers."""
    return re.fullmatch(r"v?\d+(\.\d+)?", version) is not None


def _next(numbers: list[int], length: int) -> list[int]:
    """Returns the first `length` numbers, with the last of them increased by one."""
    return [*numbers[: length - 1], numbers[length - 1] + 1]


def _joined(numbers: list[int]) -> str:
    """Returns a version with at least three numbers."""
    return ".".join(map(str, [*numbers, 0, 0][: max(3, len(numbers))]))
