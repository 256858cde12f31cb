"""Platform names, and the platform list through which one signature covers a release's per-platform files."""

from collections.abc import Iterable
from typing import Final

#: Maps kernel architecture names to OCI (Go) names. Source: OCI image specification 1.1, "Image Index".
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
    """Converts a `uname -m` architecture to its OCI name."""
    return _OCI_NAMES.get(machine, machine)


def platform_name(architecture: str, hardware_model: str) -> str:
    """Formats a platform name, such as "arm64" or "arm64/MODEL"."""
    return f"{architecture}/{hardware_model}" if hardware_model else architecture


def platform_list(files: Iterable[tuple[str, str]]) -> str:
    """Formats (platform, digest) pairs as a platform list. The digest of this list is the release digest."""
    return "".join(f"{digest} {platform}\n" for platform, digest in sorted(files))


def parse_platform_list(text: str) -> dict[str, str]:
    """Parses a platform list into a map from platform name to file digest."""
    lines = (line.partition(" ") for line in text.split("\n") if line)
    return {platform: digest for digest, _, platform in lines}
