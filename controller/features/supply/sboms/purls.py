"""Parses version ranges, and normalises package URLs so that different spellings of a package compare equal.

A package is identified by type, namespace and name, as defined in the purl specification (purl-spec, `types/`). Tools
disagree on where to put the epoch, the distribution and a Go module's path, so these are moved to a canonical position.
An ambiguous spelling produces only a possible match.
"""

import functools
import re
from typing import Final, NamedTuple

from packageurl import PackageURL

from controller.features.supply.sboms.distributions import distribution_name, parse_distribution, parse_package_release
from controller.features.supply.sboms.version_ranges import (
    InvalidRange,
    VersionRange,
    every_version,
    one_version,
    parse_constraints,
    parse_range,
)
from controller.features.supply.sboms.version_schemes import SCHEMES
from souverix.formatting import quote_truncated
from souverix.payloads.platforms import oci_architecture

#: Maximum length of a package URL.
MAX_PURL_BYTES: Final = 1024

#: Maximum length of a version range.
MAX_RANGE_BYTES: Final = 1024

#: The number of parsed package URLs to cache. Most packages are shared across the fleet.
PURL_CACHE_SIZE: Final = 65_536

#: Types with case-insensitive names and namespaces. The specification preserves the case of NuGet names, but ignores it
#: in comparisons (types/nuget-definition.json).
_CASELESS_NAMES: Final = frozenset({
    "alpm", "apk", "bitbucket", "bitnami", "composer", "deb", "github", "gitlab", "golang", "hex",
    "luarocks", "npm", "nuget", "oci", "pub", "pypi", "qpkg",
})  # fmt: skip
_CASELESS_NAMESPACES: Final = _CASELESS_NAMES | {"rpm"}

#: Linux distribution package types. The namespace is the distribution, and the version may have an epoch.
DISTRIBUTION_TYPES: Final = frozenset({"alpm", "apk", "deb", "rpm"})

_NON_ARCHITECTURES: Final = frozenset({"all", "any", "noarch", "source", "src"})

#: Types that require a namespace, and their term for it.
_NAMESPACED: Final = {"maven": "group", "composer": "vendor"}


class Package(NamedTuple):
    """Identifies a package, without a version."""

    type: str
    namespace: str
    name: str

    @property
    def matches_any_distribution(self) -> bool:
        """Whether this is an OS package without a namespace, which matches the package in any distribution."""
        return self.type in DISTRIBUTION_TYPES and not self.namespace

    def purl(self, version: str = "", distro_release: str = "") -> str:
        """Returns the package URL."""
        qualifiers = {"distro": f"{self.namespace}-{distro_release}"} if distro_release else None
        kind, namespace = self.type or "generic", self.namespace or None
        return PackageURL(kind, namespace, self.name, version or None, qualifiers).to_string()


class Purl(NamedTuple):
    """A parsed package URL."""

    package: Package
    #: Empty if the URL has no version.
    version: str
    #: Whether the URL refers to a source package.
    is_source: bool = False
    #: The source package, from the `upstream` qualifier.
    upstream: str = ""
    #: Alternative interpretations of the URL, which may or may not be the same package.
    alternatives: tuple[Package, ...] = ()
    #: The raw `distro` qualifier of an OS package.
    distro: str = ""
    #: The `arch` qualifier, such as "amd64" for "x86_64". Empty if it is absent or names no specific architecture.
    architecture: str = ""

    @property
    def distro_release(self) -> str:
        """The release in the `distro` qualifier. Empty if it is absent or belongs to a different distribution."""
        distribution = self.package.namespace
        is_same_distribution = distribution and parse_distribution(self.distro) in ("", distribution)
        return parse_package_release(self.distro, self.distro, distribution) if is_same_distribution else ""


@functools.lru_cache(PURL_CACHE_SIZE)
def read_purl(text: str) -> Purl | None:
    """Parses and normalises a package URL. Returns None if it is invalid."""
    if not text or len(text) > MAX_PURL_BYTES:
        return None
    try:
        package_url = PackageURL.from_string(text)
    except ValueError:
        return None
    kind, namespace, name = package_url.type, package_url.namespace or "", package_url.name
    qualifiers: dict[str, str] = package_url.qualifiers
    # The library keeps the case of deb and rpm URLs, although the specification lowercases them.
    if kind in _CASELESS_NAMESPACES:
        namespace = namespace.lower()
    if kind in _CASELESS_NAMES:
        name = name.lower()
    version = package_url.version or ""
    candidates, distro = [], ""
    if kind == "pypi":
        name = pypi_name(name)
    elif kind == "golang" and package_url.subpath:
        # Tools write the module github.com/a/b/v2 either with the name "v2" or with "v2" as a subpath of b. Any other
        # subpath may also be a package within module b.
        if not re.fullmatch(r"v\d+", package_url.subpath):
            candidates.append(Package(kind, namespace, name))
        path = f"{namespace}/{name}/{package_url.subpath.lower()}"
        namespace, _, name = path.strip("/").rpartition("/")
    elif kind in DISTRIBUTION_TYPES:
        distro = qualifiers.get("distro", "")
        namespace = distribution_name(namespace) or parse_distribution(distro)
        version = with_epoch(version, qualifiers.get("epoch", ""))
        candidates.append(Package(kind, "", name))
    is_source = kind in DISTRIBUTION_TYPES and qualifiers.get("arch", "") in ("source", "src")
    architecture = qualifiers.get("arch", "").lower()
    architecture = "" if architecture in _NON_ARCHITECTURES else oci_architecture(architecture)
    package = Package(kind, namespace, name)
    candidates += [unidentified_package(namespace, name), unidentified_package("", name)]
    alternatives = tuple(dict.fromkeys(other for other in candidates if other != package))
    return Purl(package, version, is_source, qualifiers.get("upstream", ""), alternatives, distro, architecture)


def pypi_name(name: str) -> str:
    """Normalises a lowercase PyPI package name (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name)


def unidentified_package(group: str, name: str) -> Package:
    """Returns the package for a component that has a name, but no package URL."""
    return Package("", group.lower(), name.lower())


def with_epoch(version: str, epoch: str) -> str:
    """Prefixes a version with its non-zero epoch, which scanners report separately."""
    needs_epoch = version and ":" not in version and epoch.isdecimal() and int(epoch)
    return f"{int(epoch)}:{version}" if needs_epoch else version


def find_missing_namespace(package: Package) -> str:
    """Returns the term for a required but missing namespace, such as "group", or an empty string."""
    return "" if package.namespace else _NAMESPACED.get(package.type, "")


def purl_version_range(purl: Purl) -> VersionRange:
    """Returns a range that contains only the package URL's version, or all versions if it has none."""
    scheme = SCHEMES.get(purl.package.type)
    return one_version(purl.version, scheme) if purl.version else every_version(scheme)


def read_range(text: str, package: Package) -> VersionRange:
    """Parses a version range for a package. Raises `InvalidRange`.

    An empty string and "*" mean all versions. For a package type without a version scheme, only an exact match is
    recognized, and all other versions evaluate to unknown.
    """
    text = " ".join(text.split())
    if len(text) > MAX_RANGE_BYTES or not text.isascii():
        raise InvalidRange(f"must be at most {MAX_RANGE_BYTES} ASCII characters, such as '<1.2.3'")
    scheme = SCHEMES.get(package.type)
    scheme_name, constraints, parse = package.type, text, parse_range
    if text.lower().startswith("vers:"):
        scheme_name, _, constraints = text[len("vers:") :].lower().partition("/")
        constraints, parse = text[len(text) - len(constraints) :], parse_constraints
        if not scheme_name or not constraints:
            raise InvalidRange(
                f"{quote_truncated(text)} is not a valid vers URI; expected a value such as 'vers:deb/<1.2.3'"
            )
    if constraints in ("", "*"):
        return every_version(scheme)
    if scheme_name != package.type:
        raise InvalidRange(
            f"{quote_truncated(text)} uses {scheme_name} versions, but {package.purl()} uses {package.type} versions"
        )
    if scheme is None:
        return one_version(constraints.removeprefix("="), None)
    return parse(constraints, scheme)
