"""The version schemes of package types: how versions are ordered, and what their range notation adds.

Schemes have the names of package URL types. A version is converted to a key, and keys are compared by `<`. An invalid
version has no key. Versions of package types without a scheme are never compared.
"""

from __future__ import annotations

import functools
import pkgutil
import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

#: Longest version that is compared. In some schemes, the time grows faster than the length.
MAX_VERSION_BYTES: Final = 128

#: The characters of versions in all schemes. A version has at least one digit; otherwise it is a word.
_VERSION: Final = re.compile(r"(?=[^\d]*\d)[0-9A-Za-z][0-9A-Za-z.+~^:_!-]*")


class Notation(NamedTuple):
    """What a scheme's range notation has beyond comparators."""

    #: Suffix of the lowest version of a series: "2" with this suffix is below every 2.x, including pre-releases.
    lowest: str = ""
    #: The scheme's own comparators, mapped to the usual ones.
    comparators: Mapping[str, str] = MappingProxyType({})
    #: For each operator, a function that returns how many of the version's numbers stay fixed in the range.
    series: Mapping[str, Callable[[list[int]], int]] = MappingProxyType({})
    #: Whether "1.2.x" and "1.2.*" mean a series.
    wildcards: bool = False
    #: Whether "1.2" means all its patch releases, not 1.2.0.
    partial: bool = False
    #: Whether "1.0 - 2.0" is a range.
    hyphens: bool = False
    #: Set if a version alone does not mean exactly this version. Contains the advice what to write instead.
    bare: str = ""


class Scheme(NamedTuple):
    """The version scheme of one package type."""

    name: str
    #: Converts a version to a key. For an invalid version, raises whatever its library raises.
    read: Callable[[str], Any]
    notation: Notation = Notation()
    #: Adapts a version's key before it is compared with a less specific bound.
    aligned: Callable[[Any, Any], Any] = lambda key, bound: key

    def key(self, version: str) -> Any:
        """Returns the key of a version. Raises `ValueError`."""
        if len(version) > MAX_VERSION_BYTES or not _VERSION.fullmatch(version):
            raise ValueError("no version")
        # The text is untrusted, and each library raises its own exceptions.
        try:
            return self.read(version)
        except Exception as error:
            raise ValueError(f"no {self.name} version") from error


def _library(name: str) -> Callable[[str], Any]:
    """Returns a function of a library, which is imported on first use, because that would slow down every start."""
    function = functools.cache(lambda: pkgutil.resolve_name(name))
    return lambda version: function()(version)


_pypi = _library("packaging.version:Version")


def _rpm_aligned(key: Any, bound: Any) -> Any:
    """A bound without a release covers all releases, as in rpm's own dependencies."""
    return key if bound.release else key._replace(release="")


_APK: Final = re.compile(
    r"(\d+(?:\.\d+)*)([a-z]?)((?:_(?:alpha|beta|pre|rc|cvs|svn|git|hg|p)\d*)*)(?:-r(\d+))?"
)
#: The order of suffixes in an apk version. The end of the version is above pre-releases, and below everything else.
_APK_PRE: Final = ("alpha", "beta", "pre", "rc")
_APK_POST: Final = ("cvs", "svn", "git", "hg", "p")
_PRE, _END, _REVISION, _POST, _LETTER, _NUMBER = range(6)


def _apk(version: str) -> tuple[tuple[int, ...], ...]:
    """Orders versions like apk-tools (src/version.c)."""
    match = _APK.fullmatch(version)
    if match is None:
        raise ValueError("no apk version")
    numbers, letter, suffixes, revision = match.groups()
    first, *others = numbers.split(".")
    key: list[tuple[int, ...]] = [(_NUMBER, int(first), 0)]
    for number in others:
        # A number with leading zeros is compared as a fraction: 1.01 is below 1.1.
        zeros = len(number) - len(number.lstrip("0"))
        key.append((_NUMBER, -zeros if zeros else int(number), int(number) if zeros else 0))
    if letter:
        key.append((_LETTER, ord(letter)))
    for word, count in re.findall(r"_([a-z]+)(\d*)", suffixes):
        kind, words = (_PRE, _APK_PRE) if word in _APK_PRE else (_POST, _APK_POST)
        key.append((kind, words.index(word), int(count or -1)))
    if revision is not None:
        key.append((_REVISION, int(revision)))
    return (*key, (_END,))


def _alpm(version: str) -> Any:
    from univers.arch import vercmp

    return functools.cmp_to_key(vercmp)(version)


def _ebuild(version: str) -> Any:
    from univers.gentoo import is_valid, vercmp

    if not is_valid(version):
        raise ValueError("no ebuild version")
    return functools.cmp_to_key(vercmp)(version)


def _pypi_aligned(key: Any, bound: Any) -> Any:
    """A bound without a local label covers all builds of a version (PEP 440)."""
    from packaging.version import Version

    return key if bound.local or not key.local else Version(key.public)


def _maven(version: str) -> Any:
    from univers.maven import Version

    # "release" means the same as no qualifier (Maven's POM reference, "Version Order Specification").
    return Version(re.sub(r"(?i)(?<=[.-])release(?=[.-]|$)", "final", version))


def _semver(version: str) -> Any:
    from semantic_version import Version

    # The part after "+" names a build, and is ignored.
    return Version(version.removeprefix("v")).truncate("prerelease").precedence_key


_GO: Final = re.compile(
    r"(?:go|v)?(\d+)(?:\.(\d+))?(?:\.(\d+))?(?:-([^+]+)|((?:rc|beta)\d+))?(?:\+.*)?"
)


def _golang(version: str) -> Any:
    """Modules have semantic versions. The language itself has versions such as go1.21 and go1.21rc2."""
    match = _GO.fullmatch(version)
    if match is None:
        raise ValueError("no Go version")
    major, minor, patch, *early = match.groups()
    pre_release = next((f"-{word}" for word in early if word), "")
    return _semver(f"{major}.{minor or 0}.{patch or 0}{pre_release}")


_COMPOSER: Final = re.compile(
    r"v?(\d+(?:\.\d+){0,3})(?:[._-]?(stable|beta|b|rc|alpha|a|patch|pl|p)[.-]?(\d*))?([.-]?dev)?",
    re.IGNORECASE,
)
_COMPOSER_WORDS: Final = {"patch": "post", "pl": "post", "p": "post", "stable": ""}


def _composer(version: str) -> Any:
    """Composer's stability suffixes have the same order as Python's, but other names."""
    match = _COMPOSER.fullmatch(version)
    if match is None:
        raise ValueError("no composer version")
    numbers, word, count, dev = match.groups()
    stability = _COMPOSER_WORDS.get((word or "").lower(), word or "")
    return _pypi(numbers + (stability and f".{stability}{count or 0}") + (".dev0" if dev else ""))


def _caret(numbers: list[int]) -> int:
    """Keeps the numbers up to the first that is not zero."""
    return next((position for position, number in enumerate(numbers, 1) if number), len(numbers))


def _tilde(numbers: list[int]) -> int:
    return min(2, len(numbers))


def _but_last(numbers: list[int]) -> int:
    return max(1, len(numbers) - 1)


_NODE: Final = Notation(
    lowest="-0",
    series={"^": _caret, "~": _tilde, "~>": _tilde},
    wildcards=True,
    partial=True,
    hyphens=True,
)

#: Keyed by package URL type.
SCHEMES: Final[dict[str, Scheme]] = {
    scheme.name: scheme
    for scheme in (
        # Debian policy 7.1.
        Scheme(
            "deb",
            _library("univers.debian:Version.from_string"),
            Notation(comparators={"<<": "<", ">>": ">"}),
        ),
        Scheme("rpm", _library("univers.rpm:RpmVersion.from_string"), aligned=_rpm_aligned),
        Scheme("apk", _apk),
        Scheme("alpm", _alpm),
        Scheme("ebuild", _ebuild),
        Scheme(
            "pypi",
            _pypi,
            # PEP 440.
            Notation(
                lowest=".dev0", comparators={"===": "==="}, series={"~=": _but_last}, wildcards=True
            ),
            _pypi_aligned,
        ),
        Scheme("npm", _semver, _NODE),
        Scheme(
            "cargo",
            _semver,
            _NODE._replace(
                series={"^": _caret, "~": _tilde}, hyphens=False, bare="'^{0}' or '={0}'"
            ),
        ),
        Scheme("hex", _semver, Notation(lowest="-0", series={"~>": _but_last})),
        Scheme("golang", _golang),
        Scheme("github", _semver),
        Scheme(
            "gem",
            _library("univers.gem:GemVersion"),
            Notation(lowest=".a", series={"~>": _but_last}),
        ),
        Scheme("maven", _maven),
        Scheme(
            "nuget",
            _library("univers.nuget:Version.from_string"),
            Notation(bare="'>={0}' or '={0}'"),
        ),
        Scheme(
            "composer",
            _composer,
            Notation(
                lowest="-dev",
                comparators={"<>": "!="},
                series={"^": _caret, "~": _but_last},
                wildcards=True,
                hyphens=True,
            ),
        ),
        Scheme(
            "conan",
            _library("univers.conan.version:Version"),
            Notation(lowest="-0", series={"^": _caret, "~": _tilde}),
        ),
    )
}
