"""Determines which of an SBOM's packages are subject to kernel advisories.

Advisories refer to the kernel's source package, which also produces headers and tools. In addition, old kernels stay
installed after an upgrade. Such packages are marked inactive: package searches find them, but advisories ignore them.

For example, a host has linux-libc-dev and the kernels 6.1.69-1 and 6.1.76-1, and still runs 6.1.69-1. Only that kernel
is active, and its pending version is 6.1.76-1. A release's SBOM names no running kernel, so all its kernels are active.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.version_schemes import SCHEMES

#: The document property in which agents (`souverix/node/host/sbom.py`) report the output of `uname -rv`.
RUNNING_KERNEL: Final = "souverix:running-kernel"

#: Matches "6.1.0-17-amd64 #1 SMP PREEMPT_DYNAMIC Debian 6.1.69-1 (2023-12-30)". Linux limits both parts to 64 bytes.
_UNAME: Final = re.compile(
    r"(?P<release>[!-~]{1,64})(?:.{0,64} Debian (?P<version>[!-~]{1,64}) \()?"
)

_KERNEL_CODE: Final = re.compile(
    r"linux-(image|binary|modules(-extra)?)-(?!.*-(dbg|dbgsym|template)$).+"
)
_VERSIONED_IMAGE: Final = re.compile(r"linux-image-(unsigned-)?\d+\.\d+\.\d.*")
#: The kernel images of Armbian, Raspberry Pi OS, NVIDIA Jetson and Proxmox that do not follow Debian's naming scheme.
_VENDOR_IMAGE: Final = re.compile(
    r"linux-image-(current|edge|legacy|vendor)-.+|(raspberrypi|nvidia-l4t)-kernel|(proxmox|pve)-kernel-\d+\.\d+\.\d.*"
)
_MAIN_SOURCE: Final = re.compile(r"linux(-\d+\.\d+)?")
_SIGNED_SOURCE: Final = re.compile(r"linux-signed(.*?)(?:-amd64|-arm64|-i386)?")

#: Headers, tools and documentation of any kernel flavour, such as linux-aws-headers-5.15.0-1051, by package type.
_BY_PRODUCTS: Final = {
    "deb": re.compile(
        r"linux-(.+-)?(headers|tools|buildinfo|source|lib-rust|libc-dev|dbgsym)(-.+)?"
    ),
    "rpm": re.compile(r"kernel-(.+-)?(headers|devel|doc|tools)(-.+)?"),
}


def is_kernel_image(component: SbomComponent) -> bool:
    """Returns whether a component is a Debian or Ubuntu kernel image, as opposed to a metapackage or debug symbols."""
    name = component.package.name
    return _has_kernel_code(component) and bool(
        _VERSIONED_IMAGE.fullmatch(name) or _VENDOR_IMAGE.fullmatch(name)
    )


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
        if _is_by_product(component) or (running and _has_kernel_code(component))
        else component
        for component in installed
    }
    if running and (
        kernel := _find_running(installed, running["release"].lower(), running["version"])
    ):
        resolved.discard(kernel._replace(is_inactive=True))
        resolved.add(kernel._replace(pending_version=_find_pending_version(kernel, installed)))
    return tuple(sorted(resolved))


def _has_kernel_code(component: SbomComponent) -> bool:
    type_, _, name = component.package
    return type_ == "deb" and bool(_KERNEL_CODE.fullmatch(name) or _VENDOR_IMAGE.fullmatch(name))


def _is_by_product(component: SbomComponent) -> bool:
    """Returns whether a package is built from kernel sources, but contains neither a kernel nor its modules."""
    type_, _, name = component.package
    if type_ == "deb" and name != component.source and _MAIN_SOURCE.fullmatch(component.source):
        return not _has_kernel_code(component)
    return type_ in _BY_PRODUCTS and bool(_BY_PRODUCTS[type_].fullmatch(name))


def _with_unsigned_source(component: SbomComponent) -> SbomComponent:
    """Derives a signed kernel's source from naming conventions, because scanners do not report `Built-Using`."""
    signed = _SIGNED_SOURCE.fullmatch(component.source)
    if not signed or component.package.name == component.source:
        return component
    return component._replace(source=f"linux{signed[1]}", source_version=component.version)


def _find_running(
    installed: Sequence[SbomComponent], release: str, version: str | None
) -> SbomComponent | None:
    """Returns a component for the running kernel, or None if the SBOM has no Debian packages.

    If no package provides the kernel, as in a container, the result is a placeholder without a source version.
    """
    name = f"linux-image-{release}"
    packages = [component for component in installed if component.package.type == "deb"]
    for image in packages:
        if image.package.name.replace("-unsigned", "") == name:
            # Debian can upgrade a kernel package in place, so the installed version may not be the running version.
            return image._replace(version=version, source_version=version) if version else image
    if not packages:
        return None
    return packages[0]._replace(
        package=packages[0].package._replace(name=name),
        version=release,
        source=name,
        source_version="",
    )


def _find_pending_version(kernel: SbomComponent, installed: Sequence[SbomComponent]) -> str:
    """Returns the newest installed version of the running kernel's source, or "" if that version is running."""
    versions = [
        image.source_version
        for image in installed
        if image.source == kernel.source and is_kernel_image(image)
    ]
    try:
        newest = max([kernel.source_version, *versions], key=SCHEMES["deb"].key)
    except ValueError:
        return ""
    return "" if newest == kernel.source_version else newest
