"""Gives one name to each Linux distribution, and to each of its releases.

A fix has another version in each release, so a range of versions holds for one release only. Debian 12 is "debian-12"
for syft, "debian-12.5" for trivy, "12 (bookworm)" in /etc/os-release, "Debian:12" in OSV, and "bookworm" for people.
"""

from __future__ import annotations

import re
from typing import Final

#: Other names of distributions in /etc/os-release, scanners and advisories.
_OTHER_NAMES: Final = {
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
    "rhel": "redhat",
    "rocky-linux": "rocky",
    "rockylinux": "rocky",
    "sles": "suse",
}

#: Code names, from the package distro-info-data. Releases that are missing here are known by their numbers only.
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

#: Distributions whose point releases share their packages. For all others, the first two numbers count.
_WITHOUT_MINOR: Final = frozenset({"amazon", "debian", "raspbian"})

_NAME: Final = re.compile(r"([a-z][a-z ._-]*?)[ :-]v?\d.*")
_NUMBERS: Final = re.compile(r"(\d{1,8})(\.\d{1,8})?")
_WORD: Final = re.compile(r"[a-z]+")


def distribution_name(name: str) -> str:
    """Returns the name under which a distribution is indexed. `name` is in lower case."""
    return _OTHER_NAMES.get(name, name)


def distribution_in(text: str) -> str:
    """Returns the distribution that a text such as "rhel-9.3" names. "3.19.1" and "bookworm" name none."""
    text = text.lower()
    if known := next((word for word in _WORD.findall(text) if word in _CODE_NAMES), ""):
        return known
    named = _NAME.fullmatch(text)
    return distribution_name(named[1].replace(" ", "-")) if named else ""


def is_called(distribution: str, name: str) -> bool:
    """Tells whether the name of an operating system, such as "Red Hat Enterprise Linux", is that of a distribution."""
    return distribution_name(name.lower().replace(" ", "")).startswith(distribution)


def release_in(text: str, distribution: str) -> str:
    """Returns the release of a distribution that a text names, such as "12" or "9.4". Empty: it names none."""
    words = _WORD.findall(text.lower())
    if "sid" in words:
        return ""  # "trixie/sid" is either of two.
    code_names = _CODE_NAMES.get(distribution, {})
    if numbers := _NUMBERS.search(text):
        return numbers[1] if distribution in _WITHOUT_MINOR else numbers[0]
    return next((code_names[word] for word in words if word in code_names), "")


def is_release(release: str, asked: str) -> bool | None:
    """Tells whether a release is the one asked for, or None if that is not known. "9.4" is "9"; "9" may be "9.4"."""
    if not asked or f"{release}.".startswith(f"{asked}."):
        return True
    return None if not release or asked.startswith(f"{release}.") else False
