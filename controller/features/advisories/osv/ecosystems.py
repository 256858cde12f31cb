"""Maps SBOM components to OSV ecosystems and package names.

Source: OSV schema 1.7, "Defined ecosystems". Ecosystem names in this package omit the release ("Debian", not
"Debian:12"), which matches how OSV publishes its archives.
"""

import functools
import re
from typing import Final, NamedTuple

from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.distributions import parse_distro_release
from controller.features.supply.sboms.purls import DISTRIBUTION_TYPES, Package, pypi_name


class Ecosystem(NamedTuple):
    """How an ecosystem's packages appear in package URLs."""

    type: str
    #: Empty for language ecosystems.
    distribution: str = ""
    #: Whether advisories refer to source packages rather than installed binary packages.
    uses_source_packages: bool = False
    #: An archive with fewer records is taken for a selection, such as a team's own advisories.
    min_archive_records: int = 500


#: The supported ecosystems, keyed by OSV name.
ECOSYSTEMS: Final = {
    "AlmaLinux": Ecosystem("rpm", "almalinux"),
    "Alpine": Ecosystem("apk", "alpine", uses_source_packages=True),
    "Debian": Ecosystem("deb", "debian", uses_source_packages=True),
    "Go": Ecosystem("golang"),
    "Hex": Ecosystem("hex", min_archive_records=20),
    "Maven": Ecosystem("maven"),
    "NuGet": Ecosystem("nuget"),
    "Packagist": Ecosystem("composer"),
    "PyPI": Ecosystem("pypi"),
    "Red Hat": Ecosystem("rpm", "redhat"),
    "RubyGems": Ecosystem("gem"),
    "Ubuntu": Ecosystem("deb", "ubuntu", uses_source_packages=True),
    "crates.io": Ecosystem("cargo"),
    "npm": Ecosystem("npm"),
}
_NAMES: Final = {(ecosystem.type, ecosystem.distribution): name for name, ecosystem in ECOSYSTEMS.items()}

#: The number of parsed ecosystem strings to cache. A feed's records repeat the same few strings.
STREAM_CACHE_SIZE: Final = 1024

#: Identifies builds from any of Ubuntu's FIPS streams: FIPS, FIPS-preview and FIPS-updates.
FIPS_MARKER: Final = "fips"

_RED_HAT: Final = re.compile(r"(enterprise_linux|rhel)(_[a-z0-9_]+)?:(\d+)(?:\.(\d+))?(?::.*)?")
_BUILT_FOR: Final = re.compile(r"::el(\d+)")


class PackageKey(NamedTuple):
    """A package's ecosystem and normalized name, used to look up advisories."""

    ecosystem: str
    name: str


class ReleaseStream(NamedTuple):
    """The distribution release and update stream to which an advisory entry applies."""

    #: For example, "12" or "9.2". Empty means all releases.
    release: str = ""
    #: A version substring that identifies this stream's builds, such as "esm". Empty for the main stream.
    marker: str = ""
    #: Whether the entry applies only to builds that have the marker.
    is_separate: bool = False
    #: Whether SBOMs cannot show that a package belongs to this stream, as with layered products like OpenShift.
    is_uncertain: bool = False

    def owns_build(self, name: str, version: str) -> bool:
        """Returns whether a build has this update stream's marker. Always False for the main stream.

        A package that exists only in a separate stream, such as linux-fips, can have the marker in its name instead.
        """
        if self.is_separate and self.marker in name.split("-"):
            return True
        return bool(self.marker) and self.marker in version.lower()


def package_ecosystem(package: Package) -> str:
    """Returns a package's ecosystem, or an empty string if it is not supported."""
    distribution = package.namespace if package.type in DISTRIBUTION_TYPES else ""
    return _NAMES.get((package.type, distribution), "")


def package_key(component: SbomComponent) -> PackageKey | None:
    """Returns a component's advisory lookup key, or None if its ecosystem is not supported."""
    package = component.package
    if not (ecosystem := package_ecosystem(package)):
        return None
    name = package.name
    if ECOSYSTEMS[ecosystem].uses_source_packages:
        name = component.source or name
    elif package.namespace and package.type not in DISTRIBUTION_TYPES:
        name = f"{package.namespace}{':' if package.type == 'maven' else '/'}{name}"
    return normalized_key(ecosystem, name)


def normalized_key(ecosystem: str, name: str) -> PackageKey:
    """Returns the lookup key for a package name. Ignores case, because many package URLs are lowercased."""
    name = name.lower()
    return PackageKey(ecosystem, pypi_name(name) if ecosystem == "PyPI" else name)


@functools.lru_cache(STREAM_CACHE_SIZE)
def parse_ecosystem(text: str) -> tuple[str, ReleaseStream]:
    """Splits a string such as "Ubuntu:Pro:18.04:LTS" into the ecosystem and the stream."""
    name, _, suffix = text.partition(":")
    distribution = ECOSYSTEMS[name].distribution if name in ECOSYSTEMS else ""
    if not suffix or not distribution:
        return name, ReleaseStream()
    if name == "Red Hat":
        return name, _parse_red_hat_stream(suffix)
    release = parse_distro_release(suffix, distribution)
    if "FIPS" in suffix:
        return name, ReleaseStream(release, FIPS_MARKER, is_separate=True)
    return name, ReleaseStream(release, "esm" if "Pro:" in suffix else "", is_uncertain=not release)


def _parse_red_hat_stream(cpe: str) -> ReleaseStream:
    """Parses a CPE suffix such as "enterprise_linux:9::baseos", "rhel_eus:9.2::baseos" or "openshift:4.14::el9"."""
    if built_for := _BUILT_FOR.search(cpe):
        return ReleaseStream(built_for[1], is_uncertain=True)
    if (cpe_match := _RED_HAT.fullmatch(cpe)) is None:
        return ReleaseStream(is_uncertain=True)
    _, extended, major, minor = cpe_match.groups()
    if extended and minor:
        return ReleaseStream(f"{major}.{minor}", f".el{major}_{minor}")
    return ReleaseStream(major)
