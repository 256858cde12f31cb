"""Platforms of a release: the names of architectures, and the list that one signature of several files refers to."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

#: OCI's names (those of Go) where the kernel's differ. Source: OCI image specification 1.1, "Image Index".
_OCI_NAMES: Final = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "armv6l": "arm",
    "armv7l": "arm",
    "armv8l": "arm",
    "i386": "386",
    "i586": "386",
    "i686": "386",
    "loongarch64": "loong64",
}


def oci_architecture(machine: str) -> str:
    """Returns OCI's name of an architecture that `uname -m` names."""
    return _OCI_NAMES.get(machine, machine)


def platform_name(architecture: str, hardware_model: str) -> str:
    """Returns a platform as people write it: "arm64", or "arm64/MODEL"."""
    return f"{architecture}/{hardware_model}" if hardware_model else architecture


def platform_list(files: Iterable[tuple[str, str]]) -> str:
    """Returns the list of a release's files, given as name of the platform and digest. Its digest is the release's."""
    return "".join(f"{digest} {platform}\n" for platform, digest in sorted(files))


def files_in(listed: str) -> dict[str, str]:
    """Returns the digests in a list of platforms, by the name of the platform."""
    lines = (line.partition(" ") for line in listed.split("\n") if line)
    return {platform: digest for digest, _, platform in lines}
