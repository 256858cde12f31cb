"""Reads what a query asks for: a package URL or a plain name, and a range of versions."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from controller.features.supply.sboms.purls import (
    MAX_PURL_BYTES,
    MAX_RANGE_BYTES,
    Package,
    Purl,
    missing_namespace,
    named_range,
    read_purl,
    read_range,
)
from controller.features.supply.sboms.version_ranges import BadRange, InRange, VersionRange
from controller.features.supply.sboms.version_schemes import SCHEMES
from controller.fleet.twin.fields import check_text
from federation.errors import InvalidField, InvalidWrite

#: A name, perhaps after its namespace: "openssl", "@babel/core", "org.apache.logging.log4j:log4j-core".
_PLAIN_NAME: Final = re.compile(r"(?!pkg:)(?:(@?[\w.+~/-]+)[/:])?(\w[\w.+~-]*)", re.ASCII)


class Question(NamedTuple):
    """A package and its versions. The package of a plain name has no type."""

    purl: Purl
    #: The range, by package type. For a plain name: all types in whose notation it can be read, and "" for the rest.
    ranges: Mapping[str, VersionRange]

    @property
    def is_plain(self) -> bool:
        """Whether packages of all types are meant."""
        return not self.purl.package.type

    @property
    def scheme(self) -> str:
        """The name of the version scheme. Empty: it is not known, or each package has its own."""
        return "" if self.is_plain else self.ranges[self.purl.package.type].scheme

    def evaluate(self, type_: str, version: str) -> InRange:
        """Returns whether the version of a package of a type is in the range."""
        if not self.is_plain:
            type_ = self.purl.package.type
        elif type_ not in SCHEMES:
            type_ = ""
        range_ = self.ranges.get(type_)
        return InRange.UNKNOWN if range_ is None else range_.evaluate(version)


def read_question(package: str, version_range: str) -> Question:
    """Reads a package URL or a plain name, and a range. Raises `InvalidWrite`, which names the field."""
    purl = _package_in(package)
    check_text(version_range, "version_range", MAX_RANGE_BYTES)
    text, type_ = version_range.strip(), purl.package.type
    try:
        if type_:
            range_ = read_range(text, purl.package) if text else named_range(purl)
            return Question(purl, {type_: range_})
        return Question(purl, _ranges_of_all_types(text))
    except BadRange as error:
        raise InvalidWrite(f"version_range: {error}", field="version_range") from error


def _package_in(text: str) -> Purl:
    if len(text) <= MAX_PURL_BYTES and (plain := _PLAIN_NAME.fullmatch(text.lower())):
        return Purl(Package("", plain[1] or "", plain[2]), "")
    purl, shown = read_purl(text), repr(text[:80])
    if purl is None:
        raise InvalidField(
            "purl",
            f"{shown} is neither a name, such as openssl, nor a package URL, such as pkg:deb/debian/openssl",
        )
    if missing := missing_namespace(purl.package):
        raise InvalidField(
            "purl",
            f"{shown} names no {missing}; write pkg:{purl.package.type}/{missing.upper()}/{purl.package.name}",
        )
    if purl.distro and not purl.distro_release:
        distribution = purl.package.namespace or "a distribution"
        raise InvalidField(
            "purl",
            f"distro={purl.distro[:40]} names no release of {distribution}; write its name and number, as in "
            "distro=debian-12",
        )
    return purl


def _ranges_of_all_types(text: str) -> Mapping[str, VersionRange]:
    """Reads a range in each notation in which it is valid. Raises `BadRange` if there is none."""
    ranges = {}
    for type_ in ("", *SCHEMES):
        with suppress(BadRange):
            ranges[type_] = read_range(text, Package(type_, "", "package"))
    if ranges.keys() <= {""}:
        raise BadRange(
            f"{text[:80]!r} is no range for any kind of package; write one such as '<1.2.3'"
        )
    return ranges
