"""Determines which of an SBOM's packages are subject to kernel advisories.

Advisories refer to the kernel's source package, which also produces headers and documentation. In addition, old kernels
stay installed after an upgrade. Such packages are marked inactive: package searches find them, but advisories ignore
them. Tools such as perf stay active, because feeds record their vulnerabilities under the kernel.

For example, a host has linux-libc-dev and the kernels 6.1.69-1 and 6.1.76-1, and still runs 6.1.69-1. Only that kernel
is active, and its pending version is 6.1.76-1. A release's SBOM names no running kernel, so all its kernels are active.

RPM advisories name binary packages instead, so every package of the running kernel is active: kernel, kernel-core,
kernel-modules and so on.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.version_schemes import SCHEMES

#: The document property in which agents (`souverix/node/host/sbom.py`) report the output of `uname -rv`.
RUNNING_KERNEL: Final = "souverix:running-kernel"

#: Matches "6.1.0-17-amd64 #1 SMP PREEMPT_DYNAMIC Debian 6.1.69-1 (2023-12-30)". Linux limits both parts to 64 bytes.
_UNAME: Final = re.compile(r"(?P<release>[!-~]{1,64})(?:.{0,64} Debian (?P<version>[!-~]{1,64}) \()?")

_KERNEL_CODE: Final = re.compile(r"linux-(image|binary|modules(-extra)?)-(?!.*-(dbg|dbgsym|template)$).+")
_VERSIONED_IMAGE: Final = re.compile(r"linux-image-(unsigned-)?\d+\.\d+\.\d.*")
#: The kernel images of Armbian, Raspberry Pi OS, NVIDIA Jetson and Proxmox that do not follow Debian's naming scheme.
_VENDOR_IMAGE: Final = re.compile(
    r"linux-image-(current|edge|legacy|vendor)-.+|(raspberrypi|nvidia-l4t)-kernel|(proxmox|pve)-kernel-\d+\.\d+\.\d.*"
)
#: Any other vendor's image, if it has a kernel's version and comes from none of a distribution's kernel sources.
_UNUSUAL_IMAGE: Final = re.compile(r"linux-image-.+|(.+-)?kernel(-image)?(-\d.*)?")
_KERNEL_VERSION: Final = re.compile(r"(\d+:)?[3-9]\.\d+\.\d+.*")
_DISTRIBUTION_SOURCE: Final = re.compile(r"linux(-\d+\.\d+|-(latest|meta|signed).*)?")
_MAIN_SOURCE: Final = re.compile(r"linux(-\d+\.\d+)?")
_SIGNED_SOURCE: Final = re.compile(r"linux-signed(.*?)(?:-amd64|-arm64|-i386)?")

#: The flavours of RHEL, Fedora, Oracle Linux (uek), ELRepo (ml, lt) and Amazon Linux (kernel6.12).
_RPM_KERNEL_CODE: Final = re.compile(
    r"kernel(?P<flavour>(\d+\.\d+)?(-(rt|16k|64k|debug|lpae|zfcpdump|uek|ml|lt))*)"
    r"(-(core|kvm|modules|uki)(-.+)?)?"
)
#: Matches "5.14.0-427.20.1.el9_4.x86_64+rt": the package version, the architecture and an optional flavour.
#: Oracle Linux writes ".debug" instead of "+debug".
_RPM_RELEASE: Final = re.compile(r"(?P<version>.+?)\.\w+((\+|\.(?=debug$))(?P<flavour>[\w+-]+))?")

#: The name prefix for a running kernel that no package provides, by package type.
_PLACEHOLDER_PREFIXES: Final = {"deb": "linux-image-", "rpm": "kernel-"}

#: The packages of any kernel flavour that a host does not run, such as linux-aws-headers-5.15.0-1051, by package type.
_BY_PRODUCTS: Final = {
    "deb": re.compile(r"linux-(.+-)?(headers|buildinfo|source|lib-rust|libc-dev|dbgsym)(-.+)?"),
    "rpm": re.compile(r"kernel[\d.]*-(.+-)?(headers|devel|doc|abi|debuginfo)(-.+)?"),
}

#: Further such packages, whose names identify them only if they come from the main kernel source.
_MAIN_BY_PRODUCTS: Final = re.compile(
    r"linux-(.+-)?(base|bpf-dev|compiler|config|dbg|doc|kbuild|support|template)(-.+)?"
)

#: The tools of any kernel flavour. Ubuntu installs them once per kernel, and runs those of the running kernel.
_TOOLS: Final = re.compile(r"(linux|kernel[\d.]*)-(.+-)?tools(-(?P<kernel>\d+\.\d+\.\d+-\d+))?(-.+)?")


def is_kernel_image(component: SbomComponent) -> bool:
    """Returns whether a component is a Debian or Ubuntu kernel image, as opposed to a metapackage or debug symbols."""
    is_versioned = _VERSIONED_IMAGE.fullmatch(component.package.name) is not None
    return _has_kernel_code(component) and (is_versioned or _is_vendor_image(component))


def is_kernel_tool(component: SbomComponent) -> bool:
    """Returns whether a package has programs from the kernel's source, such as perf or bpftool, but no kernel."""
    type_, _, name = component.package
    if type_ not in _BY_PRODUCTS or name == component.source or _has_kernel_code(component):
        return False
    if type_ == "rpm":
        has_kernel_source = component.source == "kernel" and not name.startswith("kernel")
    else:
        has_kernel_source = _MAIN_SOURCE.fullmatch(component.source) is not None
    return (has_kernel_source or _TOOLS.fullmatch(name) is not None) and not _is_by_product(component)


def is_unpackaged_rpm_kernel(component: SbomComponent) -> bool:
    """Returns whether a component is the placeholder for a running kernel that no RPM package provides."""
    type_, _, name = component.package
    return type_ == "rpm" and name == _PLACEHOLDER_PREFIXES["rpm"] + component.version


def resolve_kernels(components: Iterable[SbomComponent], uname: str) -> tuple[SbomComponent, ...]:
    """Returns the sorted components, with inactive kernel packages marked and signed kernels traced to their source.

    Args:
        components: All components of one SBOM.
        uname: The value of the `RUNNING_KERNEL` property, or an empty string.
    """
    installed = [_with_unsigned_source(component) for component in components]
    running = _UNAME.match(uname)
    resolved = {
        component._replace(is_inactive=True)
        if _is_by_product(component) or (running and _is_specific_to_a_kernel(component, running["release"]))
        else component
        for component in installed
    }
    if running:
        release = running["release"].lower()
        kernels = (
            _find_running_debian(installed, release, running["version"])
            or _find_running_rpms(installed, release)
            or _build_placeholders(installed, release)
        )
        resolved -= {kernel._replace(is_inactive=True, pending_version="") for kernel in kernels}
        resolved.update(kernels)
    return tuple(sorted(resolved))


def _has_kernel_code(component: SbomComponent) -> bool:
    type_, _, name = component.package
    if type_ == "rpm":
        return bool(_RPM_KERNEL_CODE.fullmatch(name))
    return type_ == "deb" and bool(_KERNEL_CODE.fullmatch(name) or _is_vendor_image(component))


def _is_vendor_image(component: SbomComponent) -> bool:
    name = component.package.name
    return bool(
        _VENDOR_IMAGE.fullmatch(name)
        or (
            _UNUSUAL_IMAGE.fullmatch(name)
            and _KERNEL_VERSION.fullmatch(component.version)
            and component.source
            and not _DISTRIBUTION_SOURCE.fullmatch(component.source)
            and not _is_by_product(component)
        )
    )


def _is_specific_to_a_kernel(component: SbomComponent, running_release: str) -> bool:
    """Returns whether a package is a kernel, or has the tools for a kernel other than the running one."""
    tools = _TOOLS.fullmatch(component.package.name) if component.package.type == "deb" else None
    if tools and tools["kernel"]:
        return not f"{running_release}-".startswith(f"{tools['kernel']}-")
    return _has_kernel_code(component)


def _is_by_product(component: SbomComponent) -> bool:
    """Returns whether a package is built from kernel sources, but serves only to build or debug software."""
    type_, _, name = component.package
    if type_ == "deb" and _MAIN_SOURCE.fullmatch(component.source) and _MAIN_BY_PRODUCTS.fullmatch(name):
        return True
    return type_ in _BY_PRODUCTS and bool(_BY_PRODUCTS[type_].fullmatch(name))


def _with_unsigned_source(component: SbomComponent) -> SbomComponent:
    """Derives a signed kernel's source from naming conventions, because scanners do not report `Built-Using`."""
    signed = _SIGNED_SOURCE.fullmatch(component.source)
    if not signed or component.package.name == component.source:
        return component
    return component._replace(source=f"linux{signed[1]}", source_version=component.version)


def _find_running_debian(installed: Sequence[SbomComponent], release: str, version: str | None) -> list[SbomComponent]:
    """Returns the running kernel's Debian image with its pending version, or an empty list."""
    for image in installed:
        type_, _, name = image.package
        if type_ == "deb" and name.replace("-unsigned", "") == f"linux-image-{release}":
            # Debian can upgrade a kernel package in place, so the installed version may not be the running version.
            kernel = image._replace(version=version, source_version=version) if version else image
            versions = [
                other.source_version for other in installed if other.source == kernel.source and is_kernel_image(other)
            ]
            pending_version = _find_newer_version("deb", kernel.source_version, versions)
            return [kernel._replace(pending_version=pending_version)]
    return []


def _find_running_rpms(installed: Sequence[SbomComponent], release: str) -> list[SbomComponent]:
    """Returns the running kernel's RPM packages with their pending version, or an empty list."""
    if (running := _RPM_RELEASE.fullmatch(release)) is None:
        return []
    by_flavour = defaultdict[str, list[SbomComponent]](list)
    for component in installed:
        type_, _, name = component.package
        if type_ == "rpm" and (code := _RPM_KERNEL_CODE.fullmatch(name)):
            by_flavour[code["flavour"].removeprefix("-")].append(component)
    # The suffix omits a flavour that has its own versions, as in 5.14.0-284.11.1.rt14.296.el9_2.x86_64. So try the
    # exact flavour first, and then longer names.
    suffix = re.sub("[+_]", "-", running["flavour"] or "")
    for flavour in sorted((name for name in by_flavour if name.endswith(suffix)), key=len):
        packages = by_flavour[flavour]
        if kernels := [
            package for package in packages if package.version.rpartition(":")[2].lower() == running["version"]
        ]:
            versions = [package.version for package in packages]
            pending_version = _find_newer_version("rpm", kernels[0].version, versions)
            return [kernel._replace(pending_version=pending_version) for kernel in kernels]
    return []


def _build_placeholders(installed: Sequence[SbomComponent], release: str) -> list[SbomComponent]:
    """Describes a running kernel that no package provides, as in a container.

    The result has one component without a source version for each package manager in the SBOM.
    """
    placeholders = []
    for type_, prefix in _PLACEHOLDER_PREFIXES.items():
        if sibling := next((entry for entry in installed if entry.package.type == type_), None):
            package = sibling.package._replace(name=prefix + release)
            placeholders.append(SbomComponent(package, release, package.name, distro_release=sibling.distro_release))
    return placeholders


def _find_newer_version(type_: str, running_version: str, versions: Iterable[str]) -> str:
    """Returns the newest of `versions`, or an empty string if none is newer than the running version."""
    try:
        newest = max([running_version, *versions], key=SCHEMES[type_].key)
    except ValueError:
        return ""
    return "" if newest == running_version else newest
