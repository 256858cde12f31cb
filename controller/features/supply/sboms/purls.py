"""Normalises package URLs, so that different spellings of one package compare equal.

Also reads version ranges for them.

A package is type, namespace and name, in the form of the purl specification (purl-spec, `types/`). Tools put some parts
elsewhere: the epoch of a version, the distribution, or the path of a Go module. They are moved to their proper place.
If a spelling is ambiguous, no package is chosen.
"""

from __future__ import annotations

import functools
import re
from typing import Final, NamedTuple

from packageurl import PackageURL

from controller.features.supply.sboms.distributions import (
    distribution_in,
    distribution_name,
    release_in,
)
from controller.features.supply.sboms.version_ranges import (
    BadRange,
    VersionRange,
    every_version,
    one_version,
    parse_constraints,
    parse_range,
)
from controller.features.supply.sboms.version_schemes import SCHEMES

#: Longest package URL that is read.
MAX_PURL_BYTES: Final = 1024

#: Longest version range.
MAX_RANGE_BYTES: Final = 1024

#: Size of the cache of parsed package URLs. The nodes of a fleet mostly have the same packages.
PURL_CACHE_SIZE: Final = 65_536

#: Types whose names and namespaces are not case-sensitive. The specification keeps NuGet's names as written, but
#: compares them without case (types/nuget-definition.json).
_CASELESS_NAMES: Final = frozenset({
    "alpm", "apk", "bitbucket", "bitnami", "composer", "deb", "github", "gitlab", "golang", "hex",
    "luarocks", "npm", "nuget", "oci", "pub", "pypi", "qpkg",
})  # fmt: skip
_CASELESS_NAMESPACES: Final = _CASELESS_NAMES | {"rpm"}

#: Package types of distributions. The namespace is the distribution, and the version may have an epoch.
DISTRIBUTION_TYPES: Final = frozenset({"alpm", "apk", "deb", "rpm"})

#: Types whose packages need a namespace, and what they call it.
_NAMESPACED: Final = {"maven": "group", "composer": "vendor"}


class Package(NamedTuple):
    """Identifies a package, without a version."""

    type: str
    namespace: str
    name: str

    @property
    def is_anywhere(self) -> bool:
        """Whether this is a distribution package without a distribution. It then means that of any."""
        return self.type in DISTRIBUTION_TYPES and not self.namespace

    def purl(self, version: str = "", distro_release: str = "") -> str:
        """Returns the package URL."""
        qualifiers = {"distro": f"{self.namespace}-{distro_release}"} if distro_release else None
        kind, namespace = self.type or "generic", self.namespace or None
        return PackageURL(kind, namespace, self.name, version or None, qualifiers).to_string()


class Purl(NamedTuple):
    """A parsed package URL."""

    package: Package
    #: Empty if there is none.
    version: str
    #: Whether it names a source package, from which others are built.
    is_source: bool = False
    #: The source package of this one, from the qualifier `upstream`.
    upstream: str = ""
    #: Packages that other spellings would give. They may or may not be this package.
    maybe: tuple[Package, ...] = ()
    #: The qualifier `distro` of a distribution's package, as written.
    distro: str = ""

    @property
    def distro_release(self) -> str:
        """The release of the package's distribution that `distro` names. Empty: it names none."""
        distribution = self.package.namespace
        is_its_own = distribution and distribution_in(self.distro) in ("", distribution)
        return release_in(self.distro, distribution) if is_its_own else ""


@functools.lru_cache(PURL_CACHE_SIZE)
def read_purl(text: str) -> Purl | None:
    """Parses a package URL. Returns None if the text is not valid."""
    if not text or len(text) > MAX_PURL_BYTES:
        return None
    try:
        parsed = PackageURL.from_string(text)
    except ValueError:
        return None
    kind, namespace, name = parsed.type, parsed.namespace or "", parsed.name
    qualifiers: dict[str, str] = parsed.qualifiers
    if kind in _CASELESS_NAMESPACES:
        namespace = namespace.lower()
    if kind in _CASELESS_NAMES:
        name = name.lower()
    version = parsed.version or ""
    maybe, distro = [], ""
    if kind == "pypi":
        name = pypi_name(name)
    elif kind == "golang" and parsed.subpath:
        # The module github.com/a/b/v2 is written with the name "v2", or with "v2" as a subpath of b. Other subpaths can
        # also be a package within the module b.
        if not re.fullmatch(r"v\d+", parsed.subpath):
            maybe.append(Package(kind, namespace, name))
        path = f"{namespace}/{name}/{parsed.subpath.lower()}"
        namespace, _, name = path.strip("/").rpartition("/")
    elif kind in DISTRIBUTION_TYPES:
        distro = qualifiers.get("distro", "")
        namespace = distribution_name(namespace) or distribution_in(distro)
        version = with_epoch(version, qualifiers.get("epoch", ""))
        maybe.append(Package(kind, "", name))
    is_source = kind in DISTRIBUTION_TYPES and qualifiers.get("arch", "") in ("source", "src")
    package = Package(kind, namespace, name)
    maybe += [unidentified(namespace, name), unidentified("", name)]
    others = tuple(dict.fromkeys(other for other in maybe if other != package))
    return Purl(package, version, is_source, qualifiers.get("upstream", ""), others, distro)


def pypi_name(name: str) -> str:
    """Returns the name by which PyPI knows a package in lower case (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name)


def unidentified(group: str, name: str) -> Package:
    """Returns the package for a component that has a name, but no package URL."""
    return Package("", group.lower(), name.lower())


def with_epoch(version: str, epoch: str) -> str:
    """Returns a distribution's version with its epoch in front. Scanners store the epoch separately."""
    is_beside = version and ":" not in version and epoch.isdecimal() and int(epoch)
    return f"{int(epoch)}:{version}" if is_beside else version


def missing_namespace(package: Package) -> str:
    """Returns the name of the part that a package lacks, such as "group", or an empty text."""
    return "" if package.namespace else _NAMESPACED.get(package.type, "")


def named_range(purl: Purl) -> VersionRange:
    """Returns the range with only the version of a package URL, or with all versions if it has none."""
    scheme = SCHEMES.get(purl.package.type)
    return one_version(purl.version, scheme) if purl.version else every_version(scheme)


def read_range(text: str, package: Package) -> VersionRange:
    """Parses a version range for a package. Raises `BadRange`. An empty text and "*" mean all versions. If the package
    type has no known version scheme, this is not an error, but the range cannot be checked for most versions.
    """
    text = " ".join(text.split())
    if len(text) > MAX_RANGE_BYTES or not text.isascii():
        raise BadRange(f"a range is at most {MAX_RANGE_BYTES} ASCII characters, such as '<1.2.3'")
    scheme = SCHEMES.get(package.type)
    scheme_name, constraints, parse = package.type, text, parse_range
    if text.lower().startswith("vers:"):
        scheme_name, _, constraints = text[len("vers:") :].lower().partition("/")
        constraints, parse = text[len(text) - len(constraints) :], parse_constraints
        if not scheme_name or not constraints:
            raise BadRange(f"{text[:80]!r} is no vers URI, such as 'vers:deb/<1.2.3'")
    if constraints in ("", "*"):
        return every_version(scheme)
    if scheme_name != package.type:
        raise BadRange(
            f"{text[:80]!r} is about {scheme_name} versions, and those of {package.purl()} are {package.type} versions"
        )
    if scheme is None:
        return one_version(constraints.removeprefix("="), None)
    return parse(constraints, scheme)
