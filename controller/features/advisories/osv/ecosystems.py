"""Relates OSV's ecosystems and package names to the components of SBOMs.

Source: the OSV schema 1.7, "Defined ecosystems". An ecosystem is named without its release here: "Debian", not
"Debian:12". That is also the unit in which OSV publishes archives.
"""

from __future__ import annotations

import functools
import re
from typing import Final, NamedTuple

from controller.features.supply.sboms.distributions import release_in
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES, Package, pypi_name
from controller.features.supply.sboms.sbom import Component


class Ecosystem(NamedTuple):
    """How an ecosystem's packages appear in package URLs."""

    type: str
    #: Empty for the packages of a language.
    distribution: str = ""
    #: Whether advisories name source packages, and not the packages that are installed.
    names_sources: bool = False


#: The ecosystems that can be matched, by OSV's name.
ECOSYSTEMS: Final = {
    "AlmaLinux": Ecosystem("rpm", "almalinux"),
    "Alpine": Ecosystem("apk", "alpine", names_sources=True),
    "Debian": Ecosystem("deb", "debian", names_sources=True),
    "Go": Ecosystem("golang"),
    "Hex": Ecosystem("hex"),
    "Maven": Ecosystem("maven"),
    "NuGet": Ecosystem("nuget"),
    "Packagist": Ecosystem("composer"),
    "PyPI": Ecosystem("pypi"),
    "Red Hat": Ecosystem("rpm", "redhat"),
    "RubyGems": Ecosystem("gem"),
    "Ubuntu": Ecosystem("deb", "ubuntu", names_sources=True),
    "crates.io": Ecosystem("cargo"),
    "npm": Ecosystem("npm"),
}
_NAMES: Final = {(each.type, each.distribution): name for name, each in ECOSYSTEMS.items()}

#: Streams that stay parsed. All records of a feed repeat the same ones.
STREAM_CACHE_SIZE: Final = 1024

_RED_HAT: Final = re.compile(r"(enterprise_linux|rhel)(_[a-z0-9_]+)?:(\d+)(?:\.(\d+))?(?::.*)?")
_BUILT_FOR: Final = re.compile(r"::el(\d+)")


class PackageKey(NamedTuple):
    """A package as advisories name it. Different spellings of a name have one key."""

    ecosystem: str
    name: str


class Stream(NamedTuple):
    """The part of a distribution that an entry of an advisory is about."""

    #: Such as "12" or "9.2". Empty: all releases.
    release: str = ""
    #: What the versions of this update stream's own builds contain, such as "esm". Empty: the main stream.
    marker: str = ""
    #: Whether it says nothing about builds without the marker.
    is_separate: bool = False
    #: Whether an SBOM cannot tell if a package is from it, as with a product on top of the distribution.
    is_uncertain: bool = False

    def has_built(self, version: str) -> bool:
        """Tells whether this is an update stream, and a version is one of its own builds."""
        return bool(self.marker) and self.marker in version.lower()


def ecosystem_of(package: Package) -> str:
    """Returns the ecosystem of a package, or an empty text if it has none that can be matched."""
    distribution = package.namespace if package.type in DISTRIBUTION_TYPES else ""
    return _NAMES.get((package.type, distribution), "")


def package_key(component: Component) -> PackageKey | None:
    """Returns the key under which advisories name a component, or None if it has no ecosystem."""
    package = component.package
    if not (ecosystem := ecosystem_of(package)):
        return None
    name = package.name
    if ECOSYSTEMS[ecosystem].names_sources:
        name = component.source or name
    elif package.namespace and package.type not in DISTRIBUTION_TYPES:
        name = f"{package.namespace}{':' if package.type == 'maven' else '/'}{name}"
    return named_key(ecosystem, name)


def named_key(ecosystem: str, name: str) -> PackageKey:
    """Returns the key of a name in an advisory. Case never counts, because many package URLs have lost it."""
    name = name.lower()
    return PackageKey(ecosystem, pypi_name(name) if ecosystem == "PyPI" else name)


@functools.lru_cache(STREAM_CACHE_SIZE)
def read_ecosystem(text: str) -> tuple[str, Stream]:
    """Splits a text such as "Ubuntu:Pro:18.04:LTS" into the ecosystem and the stream."""
    name, _, suffix = text.partition(":")
    distribution = ECOSYSTEMS[name].distribution if name in ECOSYSTEMS else ""
    if not suffix or not distribution:
        return name, Stream()
    if name == "Red Hat":
        return name, _red_hat_stream(suffix)
    release = release_in(suffix, distribution)
    if "FIPS" in suffix:
        return name, Stream(release, "fips", is_separate=True)
    return name, Stream(release, "esm" if "Pro:" in suffix else "", is_uncertain=not release)


def _red_hat_stream(cpe: str) -> Stream:
    """Reads the end of a CPE: "enterprise_linux:9::baseos", "rhel_eus:9.2::baseos" or "openshift:4.14::el9"."""
    if built_for := _BUILT_FOR.search(cpe):
        return Stream(built_for[1], is_uncertain=True)
    if (system := _RED_HAT.fullmatch(cpe)) is None:
        return Stream(is_uncertain=True)
    _, extended, major, minor = system.groups()
    if extended and minor:
        return Stream(f"{major}.{minor}", f".el{major}_{minor}")
    return Stream(major)
