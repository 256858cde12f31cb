"""Parses component versions and defines the one order that filters, sorting, drift and downgrade checks share.

A version's precedence depends only on its own text, so the order is transitive even across formats:

    2.0-rc.1 < 2.0 = v2.0.0+build.5 < 2.0-9 < 2.0-9+deb12u2 < 2.0-10 < 2.0.0.1 < 2.1 < 1:1.0

Suffixes follow Debian's rules, except that a word such as "rc" marks a pre-release. Advisories do not use this order,
because a package URL names its own version scheme.

Stored node summaries contain drift ratings, so increase `SUMMARY_VERSION` when the order changes.
"""

import re
from functools import lru_cache
from typing import NamedTuple

#: Longer strings are not parsed, which limits the cost of a comparison.
MAX_LENGTH = 256

_NUMBERS = r"(?P<numbers>\d{1,18}(?:\.\d{1,18})*)(?!\.?\d)"

#: Semantic Versioning 2.0, with an optional component name and any count of numbers.
_SEMANTIC_VERSION = re.compile(
    rf"(?:(?P<component>[A-Za-z][A-Za-z0-9_.-]*?)-)?v?{_NUMBERS}"
    r"(?P<suffix>-[0-9A-Za-z.-]+)?(?:\+(?P<build>[0-9A-Za-z.-]+))?",
    re.ASCII,
)

_PACKAGE_VERSION = re.compile(rf"(?:(?P<epoch>\d+):)?{_NUMBERS}(?P<suffix>[\w.+~-]*)", re.ASCII)

#: Identifies a distribution's package version, in which "+" does not start build metadata.
_PACKAGE_MARKER = re.compile(
    r"""
    \d+:                                    # an epoch
    | \d.*(~ | ubuntu\d | deb\d+u\d | \+(deb\d|dfsg|nmu\d|really) | \+.*\+)
    # A revision, unless the "+" starts typical build metadata.
    | (?!.*\+((build|ci|commit|sha)[\d.-] | \d{4}-\d\d-\d\d$)) (
        \d.*\+.*-[\d.]+(build\d+)?$         # 1.7.1+gh-2
        | \d.*-[\d.]+\+[a-z]+\d{1,3}$       # 5.2.15-2+b8
    )
    """,
    re.VERBOSE,
)

#: A dot or a revision distinguishes "9.2p1" and "2025b-1" from a Git hash that starts with a digit.
_DOT_OR_REVISION = re.compile(r"\d+\.\d|.*-[\d.]+$")

#: A Git hash in place of a number, as in "4c1f09a-1" and "1.0.4c1f09a". A date with a letter is not a hash.
_GIT_HASH = re.compile(r"([\d.]+\.(?=\w+$))?(?!\d+\b|20\d{6}[a-f]\b)[\da-f]{7,}\b")

#: The first number of a RHEL CoreOS version such as 418.94.202506251005-0, which means OpenShift 4.18 on RHEL 9.4.
#: OpenShift 4.1 was written as "410.8", and 4.10 as "410.84".
_RHCOS_OPENSHIFT_RELEASE = re.compile(r"^4(?:(1)0(?=\.8\.)|(1?\d))(?=\.[89]\d?\.20\d{6}(?:\d{4})?\b)")

_PRERELEASE_SEPARATOR = re.compile(
    r"^[-._]?(?=(alpha|beta|canary|dev|nightly|pre|preview|rc|snapshot)(?![a-z]))", re.IGNORECASE
)


class Precedence(NamedTuple):
    """A version's position in the order. Older versions compare as smaller."""

    epoch: int
    #: The major, minor and patch numbers, and any further numbers up to the last that is not zero.
    numbers: tuple[int, ...]
    suffix_weights: tuple[int, ...]
    #: The text after the numbers, without build metadata. It keeps "1.0-rc1" and "1.0-rc01" distinct.
    suffix: str


class Version(NamedTuple):
    """A parsed version. Missing parts are zero or empty."""

    text: str
    component: str
    precedence: Precedence
    build: str
    #: Whether the version clearly belongs to a distribution's package, so that Semantic Versioning does not apply.
    is_package: bool

    @property
    def is_prerelease(self) -> bool:
        """Whether this version precedes the version with the same numbers and no suffix."""
        return self.precedence.suffix_weights < _weigh("")

    def is_comparable_to(self, other: Version) -> bool:
        """Returns False if the versions name different components."""
        return not self.component or not other.component or self.component == other.component

    def satisfies(self, desired: Version) -> bool:
        """Returns whether this is the desired version. Build metadata counts only if `desired` has it."""
        return (
            self.is_comparable_to(desired)
            and self.precedence == desired.precedence
            and desired.build in ("", self.build)
        )


def read_version(text: str) -> Version | None:
    """Parses a version. Returns None for a string that has no order, such as a Git hash."""
    text = text.strip()
    return _parse_version(text) if len(text) <= MAX_LENGTH else None


@lru_cache(maxsize=1024)
def _parse_version(text: str) -> Version | None:
    """Cached, because the gate compares the same few versions for every node."""
    is_package = bool(_PACKAGE_MARKER.match(text))
    match = None if is_package else _SEMANTIC_VERSION.fullmatch(text)
    if match is None and (is_package or (_DOT_OR_REVISION.match(text) and not _GIT_HASH.match(text))):
        match = _PACKAGE_VERSION.fullmatch(text)
    if match is None:
        return None
    parts = match.groupdict("")
    epoch, suffix = int(parts.get("epoch") or 0), parts["suffix"]
    weights = _weigh(_PRERELEASE_SEPARATOR.sub("~", suffix))
    precedence = Precedence(epoch, _read_numbers(parts["numbers"]), weights, suffix)
    return Version(text, parts.get("component", ""), precedence, parts.get("build", ""), is_package)


def version_sort_key(text: str) -> tuple[Precedence | tuple[()], str]:
    """Returns a key that sorts versions from oldest to newest, after all strings that have no order."""
    version = read_version(text)
    return version.precedence if version else (), text


def contradicts_native_order(first: Version, second: Version) -> bool:
    """Returns whether the scheme that two versions appear to follow would reverse their order.

    No single order can agree with every scheme. Semantic Versioning puts "1.0-r10" before "1.0-r9", and dpkg, which
    counts trailing zeros, puts "1.2-3+deb12u1" before "1.2.0-1".
    """
    older, newer = sorted((first, second), key=lambda version: version.precedence)
    if older.is_package or newer.is_package:
        return (
            older.precedence.epoch == newer.precedence.epoch
            and older.text[0].isdecimal()
            and newer.text[0].isdecimal()
            and _dpkg_key(older) > _dpkg_key(newer)
        )
    has_same_numbers = older.precedence.numbers == newer.precedence.numbers
    return has_same_numbers and _semver_suffix_key(older) > _semver_suffix_key(newer)


def _read_numbers(text: str) -> tuple[int, ...]:
    # RHCOS went from 418.94 to RHEL's own 9.6. Reading "418" as "4.18" keeps its releases in order.
    text = _RHCOS_OPENSHIFT_RELEASE.sub(r"4.\1\2", text)
    numbers = [*map(int, text.split(".")), 0, 0]
    while len(numbers) > 3 and numbers[-1] == 0:
        numbers.pop()
    return tuple(numbers)


def _weigh(fragment: str) -> tuple[int, ...]:
    """Returns a sort key that implements section 5.6.12 of the Debian Policy Manual.

    The revision follows the last hyphen and is compared last. Within each part, text and numbers alternate.
    """
    weights: list[int] = []
    for part in fragment.rsplit("-", 1) if "-" in fragment else (fragment, ""):
        # The last match is always empty, and marks the end of the part.
        for text, digits in re.findall(r"(\D*)(\d*)", part or "0"):
            weights += (*map(_weigh_character, text), 0, int(digits or 0))
    return tuple(weights)


def _weigh_character(character: str) -> int:
    """Orders a tilde before the end of the text, which weighs 0, and letters before punctuation."""
    if character == "~":
        return -1
    return ord(character) if character.isalpha() else ord(character) + 128


def _dpkg_key(version: Version) -> tuple[int, ...]:
    """Returns dpkg's sort key for versions with the same epoch."""
    return _weigh(version.text.rpartition(":")[2])


def _semver_suffix_key(version: Version) -> tuple[bool, list[tuple[int, int, str]]]:
    """Returns a sort key: any suffix before none, numbers before words, fewer parts before more."""
    suffix = version.precedence.suffix
    parts = suffix.removeprefix("-").split(".")
    return not suffix, [(0, int(part), "") if part.isdecimal() else (1, 0, part) for part in parts]
