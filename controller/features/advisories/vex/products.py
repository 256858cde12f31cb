"""Matches the product in a VEX statement against the product in which a vulnerability was found.

Results use three-valued logic: True, False, or None for unknown.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from packageurl import PackageURL

from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.distributions import matches_release
from controller.features.supply.sboms.purls import (
    DISTRIBUTION_TYPES,
    Package,
    Purl,
    purl_version_range,
    read_purl,
    read_range,
)
from controller.features.supply.sboms.version_ranges import InRange, InvalidRange
from controller.features.supply.sboms.version_schemes import SCHEMES
from controller.fleet.supply.platforms import installed_digest
from souverix.trust.digests import is_digest
from souverix.v1 import artifact_pb2, supply_chain_pb2

_TRUTH_ORDER: Final = (False, None, True)


class Product(NamedTuple):
    """The subject of an SBOM: a release, or a host if all fields are empty."""

    component: str = ""
    version: str = ""
    digests: frozenset[str] = frozenset()
    #: The (package, version) pairs that identify the release itself.
    packages: tuple[tuple[Package, str], ...] = ()
    #: The image repository, such as "registry.example/team/gateway". Empty if not declared.
    repository: str = ""
    #: The architecture of the release's platform. Empty if unknown.
    architecture: str = ""


HOST: Final = Product()


class ProductIdentity(NamedTuple):
    """A VEX document's reference to a product or package. An empty identity matches nothing."""

    #: If set, releases are matched by this digest alone.
    digest: str = ""
    purl: Purl | None = None
    #: A version range for a package URL without a version. Empty means all versions.
    versions: str = ""
    repository: str = ""
    #: Whether the identity refers to a specific RPM module stream.
    is_module: bool = False
    #: A (distribution, release) pair, which matches all packages of that release.
    system: tuple[str, str] | None = None

    @property
    def is_known(self) -> bool:
        """Whether the identity has enough information to match anything."""
        return bool(self.digest or self.purl or self.system)

    def at_version(self, version: str) -> ProductIdentity:
        """Returns a copy with the given version or `vers` range, if the package URL does not have a version yet."""
        if self.purl is None or self.purl.version or not version:
            return self
        if version.startswith("vers:"):
            return self._replace(versions=version)
        digest = version if is_digest(version) else self.digest
        return self._replace(digest=digest, purl=self.purl._replace(version=version))

    def matches_product(self, product: Product) -> bool | None:
        """Returns whether the identity matches a release, or None if unknown."""
        if self.digest:
            return self.digest in product.digests
        result = any_of(self._matches_purl(*package_version) for package_version in product.packages)
        result = all_of((result, self._matches_architecture(product.architecture)))
        if not self.repository:
            return result
        is_same_repository = self.repository == product.repository if product.repository else None
        return all_of((result, is_same_repository))

    def matches_package(self, component: SbomComponent) -> bool | None:
        """Returns whether the identity matches a component, its source package or its distribution. None if unknown."""
        package, version = component.package, component.version
        if self.system is not None:
            distribution, release = self.system
            is_same_distribution = package.namespace == distribution and package.type in DISTRIBUTION_TYPES
            return is_same_distribution and matches_release(component.distro_release, release)
        if (purl := self.purl) is None:
            return False
        if purl.is_source:
            package = package._replace(name=component.source or package.name)
            version = component.source_version or version
        result = all_of((self._matches_purl(package, version), self._matches_architecture(component.architecture)))
        if result is False:
            return False
        # The SBOM index stores no hashes, repositories or module streams, so matching these requires a version.
        is_ambiguous = not purl.version and (self.digest or self.repository or self.is_module)
        if is_ambiguous or (purl.distro and not purl.distro_release):
            return None
        return all_of((result, matches_release(component.distro_release, purl.distro_release)))

    def _matches_architecture(self, architecture: str) -> bool | None:
        if self.purl is None or not self.purl.architecture:
            return True
        return self.purl.architecture == architecture if architecture else None

    def _matches_purl(self, package: Package, version: str) -> bool | None:
        if self.purl is None or self.purl.package != package:
            return False
        if not self.versions and self.purl.version in ("", version):
            return True
        if not self.versions and package.type not in SCHEMES:
            return False
        # Go's version order ignores build metadata, but v1.30.14+k3s1 and v1.30.14+k3s2 are different releases.
        build = self.purl.version.removesuffix("+incompatible").partition("+")[2]
        if package.type == "golang" and build and version and not version.endswith(f"+{build}"):
            return False
        try:
            version_range = read_range(self.versions, package) if self.versions else purl_version_range(self.purl)
        except InvalidRange:
            return None
        return {InRange.YES: True, InRange.NO: False}.get(version_range.evaluate(version))


def parse_identity(text: str, sha256: str = "") -> ProductIdentity:
    """Parses a package URL, digest or NAME@DIGEST image reference. `sha256` is an optional fallback hex digest."""
    purl = read_purl(text)
    version = purl.version if purl else text.rpartition("@")[2]
    digest = version if is_digest(version) else sha256 and f"sha256:{sha256.lower()}"
    if purl is None:
        return ProductIdentity(digest)
    qualifiers = PackageURL.from_string(text).qualifiers
    repository = _normalize_repository(qualifiers.get("repository_url", ""), purl.package.name)
    identity = ProductIdentity(digest, purl, "", repository, "rpmmod" in qualifiers)
    return identity.at_version(qualifiers.get("tag", ""))


def release_product(spec: artifact_pb2.ArtifactSpec, measured_digest: str = "") -> Product:
    """Returns the VEX product for a release, including the digests of the platform that matches `measured_digest`."""
    digests = {spec.digest}
    declared_identity = parse_identity(spec.purl)
    architecture = declared_identity.purl.architecture if declared_identity.purl else ""
    for content in spec.platforms:
        if len(spec.platforms) == 1 or installed_digest(content) == measured_digest:
            digests |= {content.digest, installed_digest(content)}
            architecture = content.platform.architecture
    packages = [(Package("generic", "", spec.component), spec.version)]
    repository = declared_identity.repository
    if declared_identity.purl is not None:
        version = "" if declared_identity.digest else declared_identity.purl.version
        packages.append((declared_identity.purl.package, version or spec.version))
    elif spec.kind == supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE:
        path, _, image = spec.payload_uri.partition("@")[0].rpartition("/")
        name = (image.partition(":")[0] or spec.component).lower()
        packages.append((Package("oci", "", name), spec.version))
        repository = _normalize_repository(path and f"{path}/{name}", name)
    return Product(spec.component, spec.version, frozenset(digests), tuple(packages), repository, architecture)


def all_of(results: Iterable[bool | None]) -> bool | None:
    """Returns the three-valued AND of the results."""
    return min(results, key=_TRUTH_ORDER.index)


def any_of(results: Iterable[bool | None]) -> bool | None:
    """Returns the three-valued OR of the results."""
    return max(results, key=_TRUTH_ORDER.index, default=False)


def _normalize_repository(url: str, name: str) -> str:
    """Normalizes a repository URL, which tools write with or without the scheme and the image name."""
    path = url.lower().rpartition("://")[2].rstrip("/")
    return path and f"{path.removesuffix(f'/{name}')}/{name}"
