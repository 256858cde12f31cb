"""Defines each package type's version ordering and range syntax.

Schemes are named after package URL types. A scheme converts a valid version to a sort key that supports `<`. Versions
of package types without a scheme are never compared.

Only the orderings of `univers` are used, and not its ranges. In version 32, those compare apk versions as text for
`>=` and `<=`, and let SemVer build metadata decide whether a version is in a range.
"""

import functools
import pkgutil
import re
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

lazy import packaging.version
lazy import semantic_version
lazy import univers.arch
lazy import univers.gentoo
lazy import univers.maven

#: Maximum version length. Comparison time is superlinear in some schemes.
MAX_VERSION_BYTES: Final = 128

#: The characters allowed in any scheme. A version must contain at least one digit.
_VERSION: Final = re.compile(r"(?=[^\d]*\d)[0-9A-Za-z][0-9A-Za-z.+~^:_!-]*")


class RangeSyntax(NamedTuple):
    """A scheme's extensions to the basic comparator syntax."""

    #: The suffix of the lowest version in a series: "2" plus this suffix precedes every 2.x, including pre-releases.
    lowest: str = ""
    #: Maps scheme-specific comparators to their standard equivalents.
    comparators: Mapping[str, str] = MappingProxyType({})
    #: For each operator, a function that returns how many of the version's numbers stay fixed in the range.
    series: Mapping[str, Callable[[list[int]], int]] = MappingProxyType({})
    #: Whether "1.2.x" and "1.2.*" mean a series.
    wildcards: bool = False
    #: Whether "1.2" means all its patch releases, not 1.2.0.
    partial: bool = False
    #: Whether "1.0 - 2.0" is a range.
    hyphens: bool = False
    #: If a bare version is not an exact match in this scheme, the template for the alternatives to suggest.
    bare: str = ""


class VersionScheme(NamedTuple):
    """The version scheme of one package type."""

    name: str
    #: Converts a version to a sort key. Raises a library-specific exception if the version is invalid.
    read: Callable[[str], Any]
    notation: RangeSyntax = RangeSyntax()
    #: Adapts a version's key before it is compared with a less specific bound.
    aligned: Callable[[Any, Any], Any] = lambda key, bound: key

    def key(self, version: str) -> Any:
        """Returns a version's sort key. Raises `ValueError` if the version is invalid."""
        if len(version) > MAX_VERSION_BYTES or not _VERSION.fullmatch(version):
            raise ValueError("invalid version")
        # The input is untrusted, and each library raises different exceptions.
        try:
            return self.read(version)
        except Exception as error:
            raise ValueError(f"invalid {self.name} version") from error


def _lazy_import(name: str) -> Callable[[str], Any]:
    """Returns a wrapper that imports the named function on first use, to keep startup fast."""
    function = functools.cache(lambda: pkgutil.resolve_name(name))
    return lambda version: function()(version)


_pypi_key = _lazy_import("packaging.version:Version")


def _align_rpm(key: Any, bound: Any) -> Any:
    """Drops the key's release if the bound has none, matching how rpm evaluates dependencies."""
    return key if bound.release else key._replace(release="")


_APK_VERSION_PATTERN: Final = re.compile(
    r"(\d+(?:\.\d+)*)([a-z]?)((?:_(?:alpha|beta|pre|rc|cvs|svn|git|hg|p)\d*)*)(?:-r(\d+))?"
)
#: The order of apk version suffixes. A version without a suffix sorts after pre-releases and before all others.
_APK_PRE: Final = ("alpha", "beta", "pre", "rc")
_APK_POST: Final = ("cvs", "svn", "git", "hg", "p")
_PRE, _END, _REVISION, _POST, _LETTER, _NUMBER = range(6)


def _apk_key(version: str) -> tuple[tuple[int, ...], ...]:
    """Returns a sort key that orders versions like apk-tools (src/version.c)."""
    match = _APK_VERSION_PATTERN.fullmatch(version)
    if match is None:
        raise ValueError("invalid apk version")
    numbers, letter, suffixes, revision = match.groups()
    first_number, *other_numbers = numbers.split(".")
    key: list[tuple[int, ...]] = [(_NUMBER, int(first_number), 0)]
    for number in other_numbers:
        # A number with leading zeros is compared as a fraction: 1.01 is less than 1.1.
        leading_zeros = len(number) - len(number.lstrip("0"))
        key.append((_NUMBER, -leading_zeros if leading_zeros else int(number), int(number) if leading_zeros else 0))
    if letter:
        key.append((_LETTER, ord(letter)))
    for suffix, suffix_number in re.findall(r"_([a-z]+)(\d*)", suffixes):
        kind, suffix_order = (_PRE, _APK_PRE) if suffix in _APK_PRE else (_POST, _APK_POST)
        key.append((kind, suffix_order.index(suffix), int(suffix_number or -1)))
    if revision is not None:
        key.append((_REVISION, int(revision)))
    return (*key, (_END,))


def _alpm_key(version: str) -> Any:
    return functools.cmp_to_key(univers.arch.vercmp)(version)


def _ebuild_key(version: str) -> Any:
    if not univers.gentoo.is_valid(version):
        raise ValueError("invalid ebuild version")
    return functools.cmp_to_key(univers.gentoo.vercmp)(version)


def _align_pypi(key: Any, bound: Any) -> Any:
    """Drops the key's local version label if the bound has none (PEP 440)."""
    return key if bound.local or not key.local else packaging.version.Version(key.public)


def _maven_key(version: str) -> Any:
    # "release" means the same as no qualifier (Maven's POM reference, "Version Order Specification").
    return univers.maven.Version(re.sub(r"(?i)(?<=[.-])release(?=[.-]|$)", "final", version))


def _semver_key(version: str) -> Any:
    # Build metadata after "+" is ignored.
    return semantic_version.Version(version.removeprefix("v")).truncate("prerelease").precedence_key


_GO_VERSION_PATTERN: Final = re.compile(
    r"(?:go|v)?(\d+)(?:\.(\d+))?(?:\.(\d+))?(?:-([^+]+)|((?:rc|beta)\d+))?(?:\+.*)?"
)


def _golang_key(version: str) -> Any:
    """Returns the sort key for a Go module version, or a toolchain version such as go1.21 or go1.21rc2."""
    match = _GO_VERSION_PATTERN.fullmatch(version)
    if match is None:
        raise ValueError("invalid Go version")
    major, minor, patch, *pre_release_parts = match.groups()
    pre_release = next((f"-{part}" for part in pre_release_parts if part), "")
    return _semver_key(f"{major}.{minor or 0}.{patch or 0}{pre_release}")


_COMPOSER_VERSION_PATTERN: Final = re.compile(
    r"v?(\d+(?:\.\d+){0,3})(?:[._-]?(stable|beta|b|rc|alpha|a|patch|pl|p)[.-]?(\d*))?([.-]?dev)?", re.IGNORECASE
)
_COMPOSER_SUFFIXES: Final = {"patch": "post", "pl": "post", "p": "post", "stable": ""}


def _composer_key(version: str) -> Any:
    """Returns a Composer version's sort key by mapping its stability suffix to the PEP 440 equivalent."""
    match = _COMPOSER_VERSION_PATTERN.fullmatch(version)
    if match is None:
        raise ValueError("invalid Composer version")
    numbers, suffix, suffix_number, dev = match.groups()
    stability = _COMPOSER_SUFFIXES.get((suffix or "").lower(), suffix or "")
    return _pypi_key(numbers + (stability and f".{stability}{suffix_number or 0}") + (".dev0" if dev else ""))


def _caret_prefix_length(numbers: list[int]) -> int:
    """Returns how many leading numbers "^" pins: up to and including the first non-zero number."""
    return next((position for position, number in enumerate(numbers, 1) if number), len(numbers))


def _tilde_prefix_length(numbers: list[int]) -> int:
    return min(2, len(numbers))


def _compatible_prefix_length(numbers: list[int]) -> int:
    return max(1, len(numbers) - 1)


_NPM_SYNTAX: Final = RangeSyntax(
    lowest="-0",
    series={"^": _caret_prefix_length, "~": _tilde_prefix_length, "~>": _tilde_prefix_length},
    wildcards=True,
    partial=True,
    hyphens=True,
)

#: Keyed by package URL type.
SCHEMES: Final[dict[str, VersionScheme]] = {
    scheme.name: scheme
    for scheme in (
        # Debian policy 7.1.
        VersionScheme(
            "deb", _lazy_import("univers.debian:Version.from_string"), RangeSyntax(comparators={"<<": "<", ">>": ">"})
        ),
        VersionScheme("rpm", _lazy_import("univers.rpm:RpmVersion.from_string"), aligned=_align_rpm),
        VersionScheme("apk", _apk_key),
        VersionScheme("alpm", _alpm_key),
        VersionScheme("ebuild", _ebuild_key),
        VersionScheme(
            "pypi",
            _pypi_key,
            # PEP 440.
            RangeSyntax(
                lowest=".dev0", comparators={"===": "==="}, series={"~=": _compatible_prefix_length}, wildcards=True
            ),
            _align_pypi,
        ),
        VersionScheme("npm", _semver_key, _NPM_SYNTAX),
        VersionScheme(
            "cargo",
            _semver_key,
            _NPM_SYNTAX._replace(
                series={"^": _caret_prefix_length, "~": _tilde_prefix_length}, hyphens=False, bare="'^{0}' or '={0}'"
            ),
        ),
        VersionScheme("hex", _semver_key, RangeSyntax(lowest="-0", series={"~>": _compatible_prefix_length})),
        VersionScheme("golang", _golang_key),
        VersionScheme("github", _semver_key),
        VersionScheme(
            "gem",
            _lazy_import("univers.gem:GemVersion"),
            RangeSyntax(lowest=".a", series={"~>": _compatible_prefix_length}),
        ),
        VersionScheme("maven", _maven_key),
        VersionScheme(
            "nuget", _lazy_import("univers.nuget:Version.from_string"), RangeSyntax(bare="'>={0}' or '={0}'")
        ),
        VersionScheme(
            "composer",
            _composer_key,
            RangeSyntax(
                lowest="-dev",
                comparators={"<>": "!="},
                series={"^": _caret_prefix_length, "~": _compatible_prefix_length},
                wildcards=True,
                hyphens=True,
            ),
        ),
        VersionScheme(
            "conan",
            _lazy_import("univers.conan.version:Version"),
            RangeSyntax(lowest="-0", series={"^": _caret_prefix_length, "~": _tilde_prefix_length}),
        ),
    )
}
