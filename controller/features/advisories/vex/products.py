"""Decides whether the product that a statement names is the one in which a vulnerability was found.

Answers are True, False, or None if that cannot be told.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from packageurl import PackageURL

from controller.features.supply.sboms.distributions import is_release
from controller.features.supply.sboms.purls import (
    DISTRIBUTION_TYPES,
    Package,
    Purl,
    named_range,
    read_purl,
    read_range,
)
from controller.features.supply.sboms.sbom import Component
from controller.features.supply.sboms.version_ranges import BadRange, InRange
from controller.features.supply.sboms.version_schemes import SCHEMES
from controller.fleet.supply.platforms import installed_digest
from souverix.v1 import artifact_pb2, supply_chain_pb2

_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
_ORDER: Final = (False, None, True)


class Product(NamedTuple):
    """What an SBOM describes: a release, or with empty fields a host."""

    component: str = ""
    version: str = ""
    digests: frozenset[str] = frozenset()
    #: The packages that it is, each with its version.
    packages: tuple[tuple[Package, str], ...] = ()
    #: Where it is from, such as "registry.example/team/gateway". Empty: not declared.
    repository: str = ""


HOST: Final = Product()


class Identity(NamedTuple):
    """How a document names a product or a package. With empty fields, nothing is known to be it."""

    #: If it is set, it alone identifies a release.
    digest: str = ""
    purl: Purl | None = None
    #: A range of versions, for a package URL that has no version. Empty: all.
    versions: str = ""
    repository: str = ""
    #: Whether it means one module stream of an RPM.
    is_module: bool = False
    #: A distribution and its release. It stands for all their packages.
    system: tuple[str, str] | None = None

    @property
    def is_known(self) -> bool:
        """Whether anything can match it."""
        return bool(self.digest or self.purl or self.system)

    def at_version(self, version: str) -> Identity:
        """Returns it with a version or a vers range that the document gives beside a package URL without one."""
        if self.purl is None or self.purl.version or not version:
            return self
        if version.startswith("vers:"):
            return self._replace(versions=version)
        digest = version if _DIGEST.fullmatch(version) else self.digest
        return self._replace(digest=digest, purl=self.purl._replace(version=version))

    def is_product(self, product: Product) -> bool | None:
        """Tells whether it names a release."""
        if self.digest:
            return self.digest in product.digests
        answer = any_of(self._is(*each) for each in product.packages)
        if not self.repository:
            return answer
        is_from_there = self.repository == product.repository if product.repository else None
        return all_of((answer, is_from_there))

    def is_package(self, component: Component) -> bool | None:
        """Tells whether it names a package of an SBOM, its source package, or its distribution."""
        package, version = component.package, component.version
        if self.system is not None:
            distribution, release = self.system
            is_its_own = package.namespace == distribution and package.type in DISTRIBUTION_TYPES
            return is_its_own and is_release(component.distro_release, release)
        if (purl := self.purl) is None:
            return False
        if purl.is_source:
            package = package._replace(name=component.source or package.name)
            version = component.source_version or version
        answer = self._is(package, version)
        if answer is False:
            return False
        # The index of SBOMs keeps no hashes, repositories or module streams. A version stands in for them.
        is_vague = not purl.version and (self.digest or self.repository or self.is_module)
        if is_vague or (purl.distro and not purl.distro_release):
            return None
        return all_of((answer, is_release(component.distro_release, purl.distro_release)))

    def _is(self, package: Package, version: str) -> bool | None:
        if self.purl is None or self.purl.package != package:
            return False
        if not self.versions and self.purl.version in ("", version):
            return True
        if not self.versions and package.type not in SCHEMES:
            return False
        try:
            named = read_range(self.versions, package) if self.versions else named_range(self.purl)
        except BadRange:
            return None
        return {InRange.YES: True, InRange.NO: False}.get(named.evaluate(version))


def identity_of(text: str, sha256: str = "") -> Identity:
    """Reads a package URL, a digest, or an image's NAME@DIGEST. `sha256` is a hash beside it, in hexadecimal."""
    purl = read_purl(text)
    version = purl.version if purl else text.rpartition("@")[2]
    digest = version if _DIGEST.fullmatch(version) else sha256 and f"sha256:{sha256.lower()}"
    if purl is None:
        return Identity(digest)
    qualifiers = PackageURL.from_string(text).qualifiers
    repository = _repository(qualifiers.get("repository_url", ""), purl.package.name)
    identity = Identity(digest, purl, "", repository, "rpmmod" in qualifiers)
    return identity.at_version(qualifiers.get("tag", ""))


def product_of(spec: artifact_pb2.ArtifactSpec, measured_digest: str = "") -> Product:
    """Returns a release as a product. With what a node has measured, the digests of that platform name it, too."""
    digests = {spec.digest}
    for content in spec.platforms:
        if len(spec.platforms) == 1 or installed_digest(content) == measured_digest:
            digests |= {content.digest, installed_digest(content)}
    packages = [(Package("generic", "", spec.component), spec.version)]
    declared = identity_of(spec.purl)
    repository = declared.repository
    if declared.purl is not None:
        version = "" if declared.digest else declared.purl.version
        packages.append((declared.purl.package, version or spec.version))
    elif spec.kind == supply_chain_pb2.ARTIFACT_KIND_CONTAINER_IMAGE:
        path, _, image = spec.payload_uri.partition("@")[0].rpartition("/")
        name = (image.partition(":")[0] or spec.component).lower()
        packages.append((Package("oci", "", name), spec.version))
        repository = _repository(path and f"{path}/{name}", name)
    return Product(spec.component, spec.version, frozenset(digests), tuple(packages), repository)


def all_of(answers: Iterable[bool | None]) -> bool | None:
    """Joins answers with "and"."""
    return min(answers, key=_ORDER.index)


def any_of(answers: Iterable[bool | None]) -> bool | None:
    """Joins answers with "or"."""
    return max(answers, key=_ORDER.index, default=False)


def _repository(url: str, name: str) -> str:
    """Tools write it with and without a scheme and the image's name."""
    path = url.lower().rpartition("://")[2].rstrip("/")
    return path and f"{path.removesuffix(f'/{name}')}/{name}"
