"""Identifies where a package was built, which determines the advisories that can rule out a vulnerability.

An SBOM labels every package with the system's distribution and release, but Debian and Ubuntu systems also contain
packages from elsewhere. SBOMs do not record repositories, so the evidence is the version. For example, on Debian 12:

    6.1.69-1            is a Debian 12 build.
    6.5.10-1~bpo12+1    is a backport, and is matched as version 6.5.10-1 of Debian 13.
    1.1.1w-0+deb11u1    was left behind by an upgrade, and is matched against Debian 11.
    1:6.1.63-1+rpt1     is a Raspberry Pi build. It sorts after every Debian fix, which proves nothing.
"""

import enum
import functools
import re
from typing import Final, NamedTuple

from controller.features.advisories.osv.ecosystems import ECOSYSTEMS, PackageKey, package_key
from controller.features.advisories.osv.ranges import PARSED_CACHE_SIZE
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.kernels import is_kernel_image, is_unpackaged_rpm_kernel

_KERNEL_SOURCE: Final = "linux"
_RPM_KERNEL: Final = "kernel"

#: The words that each distribution uses in package revisions. Any other word, such as "rpt" or "ppa", names a vendor.
_DEBIAN_WORDS: Final = frozenset({"cross", "deb", "debian", "dfsg", "exp", "nmu", "really", "repack"})
_REVISION_WORDS: Final = {
    "Debian": _DEBIAN_WORDS,
    "Ubuntu": _DEBIAN_WORDS | {"build", "esm", "fakesync", "fips", "maysync", "ubuntu", "willsync"},
}
_WORD: Final = re.compile(r"[a-z]{3,}")

#: A native package has no revision, and its version can contain any word, so only well-known vendors are recognized.
_VENDOR_SUFFIX: Final = re.compile(r"(pgdg|pmx|ppa|pve|rpi|rpt)\d")

#: Matches the start of "SOURCE VERSION" for a distribution's own kernels.
_OWN_KERNELS: Final = {
    "Debian": re.compile(r"linux \d+\.\d+"),
    "Ubuntu": re.compile(r"linux\S* \d+\.\d+\.\d+-\d{1,4}\.\d"),
}

_BACKPORT_SUFFIX: Final = re.compile(r"~bpo(\d{1,2})\+\d+$")
_UPDATE_SUFFIX: Final = re.compile(r"[+~]deb(\d{1,2})u\d+$")

#: Matches the release in a revision such as 0ubuntu0.20.04.1 or 1ubuntu1~23.10.
_UBUNTU_RELEASE: Final = re.compile(r"[.~](\d\d\.(?:04|10))(?:\.\d+)*(?:\+esm\d+)?$")

#: Debian ships the next release's kernel under a source name such as linux-6.12.
_BACKPORTED_KERNEL: Final = re.compile(r"linux-\d+\.\d+")


class UncoveredReason(enum.StrEnum):
    """Why a distribution's feed does not cover a build. The values are shown to users."""

    THIRD_PARTY = "third-party builds"
    EARLIER_RELEASE = "builds for an earlier release"
    UNPACKAGED_KERNEL = "running kernels that no installed package provides"
    UNCONFIRMED_RELEASE = "builds that may be left over from an earlier release"
    UNLISTED_KERNEL = "kernels that it does not list for this release"


class Build(NamedTuple):
    """The package, version and distribution release to compare with advisories."""

    key: PackageKey
    version: str
    release: str


class UncoveredBuild(NamedTuple):
    """A build that its distribution's feed cannot show to be unaffected."""

    #: The package whose vulnerabilities the build may share.
    key: PackageKey
    reason: UncoveredReason
    #: The name to show to users.
    label: str


@functools.lru_cache(PARSED_CACHE_SIZE)
def identify_build(component: SbomComponent) -> Build | None:
    """Returns a component's build, or None if its ecosystem is not supported."""
    if (key := package_key(component)) is None:
        return None
    uses_source = component.source and ECOSYSTEMS[key.ecosystem].uses_source_packages
    version = component.source_version if uses_source else component.version
    if key.ecosystem == "Debian" and component.distro_release:
        backport, update = _BACKPORT_SUFFIX.search(version), _UPDATE_SUFFIX.search(version)
        if update and _BACKPORTED_KERNEL.fullmatch(key.name):
            key, backport = key._replace(name=_KERNEL_SOURCE), update
        if backport:
            return Build(key, version[: backport.start()], str(int(backport[1]) + 1))
        if update:
            return Build(key, version, update[1])
    return Build(key, version, component.distro_release)


def find_uncovered_build(component: SbomComponent) -> UncoveredBuild | None:
    """Returns why a component is not one of its distribution's builds, or None if nothing suggests that."""
    build = identify_build(component)
    if build is not None and is_unpackaged_rpm_kernel(component):
        key = build.key._replace(name=_RPM_KERNEL)
        return UncoveredBuild(key, UncoveredReason.UNPACKAGED_KERNEL, component.version)
    if build is None or build.key.ecosystem not in _REVISION_WORDS or not component.source:
        return None
    key, version, _ = build
    _, separator, suffix = version.lower().rpartition("-")
    if separator:
        is_own = _REVISION_WORDS[key.ecosystem].issuperset(_WORD.findall(suffix))
    else:
        is_own = not _VENDOR_SUFFIX.search(suffix)
    if is_kernel_image(component):
        is_own &= bool(_OWN_KERNELS[key.ecosystem].match(f"{key.name} {version}"))
        key = key._replace(name=_KERNEL_SOURCE)
        if not version:
            return UncoveredBuild(key, UncoveredReason.UNPACKAGED_KERNEL, component.version)
    elif is_own and separator and key.ecosystem == "Ubuntu":
        built_for = _UBUNTU_RELEASE.search(suffix)
        if built_for and built_for[1] < build.release:
            return UncoveredBuild(key, UncoveredReason.EARLIER_RELEASE, component.source)
    return None if is_own else UncoveredBuild(key, UncoveredReason.THIRD_PARTY, component.source)


def is_ubuntu_kernel(component: SbomComponent, build: Build) -> bool:
    """Returns whether a component is a kernel that is covered only if the feed lists its source for its release.

    Ubuntu has a source package for each kernel flavour, such as linux-aws. The name and version therefore cannot
    distinguish its kernels from a vendor's flavour, or from a flavour that an upgrade has left behind.
    """
    return build.key.ecosystem == "Ubuntu" and is_kernel_image(component)


def may_be_leftover(build: Build) -> bool:
    """Returns whether an Ubuntu build's version leaves open which release it was built for."""
    return build.key.ecosystem == "Ubuntu" and build.release not in build.version


def describe_leftover(component: SbomComponent, key: PackageKey) -> UncoveredBuild:
    """Describes a build of the package `key` that is older than its system's release."""
    if is_kernel_image(component):
        return UncoveredBuild(key._replace(name=_KERNEL_SOURCE), UncoveredReason.EARLIER_RELEASE, key.name)
    return UncoveredBuild(key, UncoveredReason.EARLIER_RELEASE, key.name)


def describe_unlisted_kernel(build: Build) -> UncoveredBuild:
    """Describes a kernel whose source package the feed does not list for its release."""
    key = build.key._replace(name=_KERNEL_SOURCE)
    return UncoveredBuild(key, UncoveredReason.UNLISTED_KERNEL, build.key.name)
