"""Normalizes the names of Linux distributions and their releases.

Fixed versions differ between releases, so a version range applies to only one release. Debian 12 is "debian-12" in
syft, "debian-12.5" in trivy, "12 (bookworm)" in /etc/os-release, "Debian:12" in OSV, and "bookworm" to users.
"""

import re
from typing import Final

#: Distribution aliases used by /etc/os-release, scanners and advisories.
_ALIASES: Final = {
    "alma": "almalinux",
    "amzn": "amazon",
    "archlinux": "arch",
    "cbl-mariner": "mariner",
    "ol": "oracle",
    "oraclelinux": "oracle",
    "opensuse-leap": "opensuse",
    "opensuse.leap": "opensuse",
    "opensuse-tumbleweed": "opensuse",
    "opensuse.tumbleweed": "opensuse",
    "red-hat": "redhat",
    "rhcos": "redhat",
    "rhel": "redhat",
    "rocky-linux": "rocky",
    "rockylinux": "rocky",
    "sles": "suse",
}

#: Code names from the distro-info-data package. Other releases are recognized only by number.
_CODE_NAMES: Final = {
    "debian": {
        "jessie": "8", "stretch": "9", "buster": "10", "bullseye": "11", "bookworm": "12", "trixie": "13",
        "forky": "14", "duke": "15",
    },
    "ubuntu": {
        "trusty": "14.04", "xenial": "16.04", "bionic": "18.04", "focal": "20.04", "jammy": "22.04",
        "kinetic": "22.10", "lunar": "23.04", "mantic": "23.10", "noble": "24.04", "oracular": "24.10",
        "plucky": "25.04", "questing": "25.10", "resolute": "26.04",
    },
}  # fmt: skip

#: Distributions whose point releases share packages. For all others, a release is identified by major.minor.
_WITHOUT_MINOR: Final = frozenset({"amazon", "debian", "raspbian"})

_NAME: Final = re.compile(r"([a-z][a-z ._-]*?)[ :-]v?\d.*")
_RELEASE_NUMBER_PATTERN: Final = re.compile(r"(\d{1,8})(\.\d{1,8})?")
_WORD_PATTERN: Final = re.compile(r"[a-z]+")

#: Matches "418.94", which is OpenShift 4.18 on RHEL 9.4.
_RHCOS_IMAGE_VERSION: Final = re.compile(r"4\d{1,2}\.([89])(\d{1,2})")
_OPENSHIFT_VERSION: Final = re.compile(r"4\.(\d+)")
#: The OpenShift 4 minor versions of each RHEL release, as long as RHCOS was numbered after OpenShift. According to
#: its release notes, OpenShift 4.12 uses RHEL 8.6, and 4.13 uses RHEL 9.2.
_OPENSHIFT_MINORS: Final = {"8": range(1, 13), "9": range(13, 19)}


def distribution_name(name: str) -> str:
    """Returns the canonical name for a lowercase distribution name or alias."""
    return _ALIASES.get(name, name)


def parse_distribution(text: str) -> str:
    """Extracts the distribution from a string such as "rhel-9.3". Returns "" for "3.19.1" or "bookworm"."""
    text = text.lower()
    if distribution := next((word for word in _WORD_PATTERN.findall(text) if word in _CODE_NAMES), ""):
        return distribution
    match = _NAME.fullmatch(text)
    return distribution_name(match[1].replace(" ", "-")) if match else ""


def matches_os_name(distribution: str, name: str) -> bool:
    """Returns whether an OS name, such as "Red Hat Enterprise Linux", refers to `distribution`."""
    return distribution_name(name.lower().replace(" ", "")).startswith(distribution)


def parse_distro_release(text: str, distribution: str) -> str:
    """Extracts a release number, such as "12" or "9.4", or returns an empty string if there is none."""
    words = _WORD_PATTERN.findall(text.lower())
    if "sid" in words:
        return ""  # "trixie/sid" could be testing or unstable.
    code_names = _CODE_NAMES.get(distribution, {})
    if numbers := _RELEASE_NUMBER_PATTERN.search(text):
        return numbers[1] if distribution in _WITHOUT_MINOR else numbers[0]
    return next((code_names[word] for word in words if word in code_names), "")


def parse_package_release(system_name: str, version: str, distribution: str) -> str:
    """Returns the release whose packages a system uses, or an empty string if it is unknown.

    This is the system's own release, except that RHCOS uses RHEL's packages. Its versions "418.94.202506251005-0",
    "4.18" and "9.6.20250530-0" mean RHEL 9.4, 9 and 9.6.
    """
    release = parse_distro_release(version, distribution)
    if distribution != "redhat" or not is_coreos(system_name):
        return release
    if image := _RHCOS_IMAGE_VERSION.fullmatch(release):
        return f"{image[1]}.{image[2]}"
    if openshift := _OPENSHIFT_VERSION.fullmatch(release):
        minor = int(openshift[1])
        return next((rhel for rhel, minors in _OPENSHIFT_MINORS.items() if minor in minors), "")
    return release


def is_coreos(system_name: str) -> bool:
    """Returns whether an OS name, such as "rhcos-4.18" or "Red Hat Enterprise Linux CoreOS", refers to CoreOS."""
    return not {"rhcos", "coreos"}.isdisjoint(_WORD_PATTERN.findall(system_name.lower()))


def matches_release(release: str, expected_release: str) -> bool | None:
    """Returns whether `release` matches `expected_release`, or None if `release` is not specific enough to tell.

    For example, "9.4" matches an expected "9", but "9" may or may not be an expected "9.4".
    """
    if not expected_release or f"{release}.".startswith(f"{expected_release}."):
        return True
    return None if not release or expected_release.startswith(f"{release}.") else False
