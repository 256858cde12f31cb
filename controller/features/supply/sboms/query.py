"""Parses a package query, which consists of a package URL or plain name and a version range."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from controller.features.supply.sboms.purls import (
    MAX_PURL_BYTES,
    MAX_RANGE_BYTES,
    Package,
    Purl,
    find_missing_namespace,
    purl_version_range,
    read_purl,
    read_range,
)
from controller.features.supply.sboms.version_ranges import InRange, InvalidRange, VersionRange
from controller.features.supply.sboms.version_schemes import SCHEMES
from federation.errors import InvalidField, InvalidWrite
from federation.limits.values import check_text
from souverix.formatting import quote_truncated

#: A name with an optional namespace: "openssl", "@babel/core" or "org.apache.logging.log4j:log4j-core".
_PLAIN_NAME: Final = re.compile(r"(?!pkg:)(?:(@?[\w.+~/-]+)[/:])?(\w[\w.+~-]*)", re.ASCII)


class PackageQuery(NamedTuple):
    """A package and version range to search for. For a plain name, the package type is empty."""

    purl: Purl
    #: The parsed range, keyed by package type. For a plain name, there is an entry for every type that can parse the
    #: range, and "" covers types without a version scheme.
    ranges: Mapping[str, VersionRange]

    @property
    def is_plain(self) -> bool:
        """Whether the query is a plain name, which matches packages of any type."""
        return not self.purl.package.type

    @property
    def scheme(self) -> str:
        """The version scheme's name. Empty if it is unknown or the query spans package types."""
        return "" if self.is_plain else self.ranges[self.purl.package.type].scheme

    @property
    def range_types(self) -> list[str]:
        """The package types that can parse the range of a plain name, unless all of them can."""
        types = sorted(self.ranges.keys() & SCHEMES.keys())
        return types if self.is_plain and len(types) < len(SCHEMES) else []

    def evaluate(self, type_: str, version: str) -> InRange:
        """Returns whether `version` is in the range, for a package of type `type_`."""
        if not self.is_plain:
            type_ = self.purl.package.type
        elif type_ not in SCHEMES:
            type_ = ""
        range_ = self.ranges.get(type_)
        return InRange.UNKNOWN if range_ is None else range_.evaluate(version)


def parse_package_query(package: str, version_range: str) -> PackageQuery:
    """Parses a package URL or plain name, and a version range. Raises `InvalidWrite` if either is invalid."""
    purl = _parse_package(package)
    check_text(version_range, "version_range", MAX_RANGE_BYTES)
    text, type_ = version_range.strip(), purl.package.type
    try:
        if type_:
            range_ = read_range(text, purl.package) if text else purl_version_range(purl)
            return PackageQuery(purl, {type_: range_})
        return PackageQuery(purl, _parse_range_for_all_types(text))
    except InvalidRange as error:
        raise InvalidWrite(f"version_range: {error}", field="version_range") from error


def _parse_package(text: str) -> Purl:
    if len(text) <= MAX_PURL_BYTES and (plain := _PLAIN_NAME.fullmatch(text.lower())):
        return Purl(Package("", plain[1] or "", plain[2]), "")
    purl, quoted_text = read_purl(text), quote_truncated(text)
    if purl is None:
        raise InvalidField(
            "purl",
            f"{quoted_text} is neither a name, such as openssl, nor a package URL, such as pkg:deb/debian/openssl",
        )
    if missing := find_missing_namespace(purl.package):
        raise InvalidField(
            "purl",
            f"{quoted_text} is missing the {missing}; use "
            f"pkg:{purl.package.type}/{missing.upper()}/{purl.package.name}",
        )
    if purl.distro and not purl.distro_release:
        distribution = purl.package.namespace or "a distribution"
        raise InvalidField(
            "purl",
            f"distro={purl.distro[:40]} does not identify a release of {distribution}; specify the "
            "name and version, as in distro=debian-12",
        )
    return purl


def _parse_range_for_all_types(text: str) -> Mapping[str, VersionRange]:
    """Parses a range with every version scheme that accepts it. Raises `InvalidRange` if none does."""
    ranges = {}
    for type_ in ("", *SCHEMES):
        with suppress(InvalidRange):
            ranges[type_] = read_range(text, Package(type_, "", "package"))
    if ranges.keys() <= {""}:
        raise InvalidRange(
            f"{quote_truncated(text)} is not a valid range for any package type; expected a range such as '<1.2.3'"
        )
    return ranges
