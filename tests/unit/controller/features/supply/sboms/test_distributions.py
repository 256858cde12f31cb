"""Tests normalization of the distribution release names used by scanners, agents, advisories and users."""

import pytest

from controller.features.supply.sboms.distributions import matches_release
from controller.features.supply.sboms.purls import read_purl
from controller.features.supply.sboms.sbom import read_contents


@pytest.mark.parametrize(
    ("purl", "distribution", "release"),
    [
        ("pkg:deb/debian/a?distro=debian-12", "debian", "12"),
        ("pkg:deb/debian/a?distro=debian-12.5", "debian", "12"),
        ("pkg:deb/debian/a?distro=12", "debian", "12"),
        ("pkg:deb/a?distro=Debian:12", "debian", "12"),
        ("pkg:deb/debian/a?distro=Bookworm", "debian", "12"),
        ("pkg:deb/a?distro=debian-bookworm", "debian", "12"),
        ("pkg:deb/debian/a?distro=bookworm-security", "debian", "12"),
        ("pkg:deb/debian/a?distro=debian-trixie%2Fsid", "debian", ""),
        ("pkg:deb/debian/a?distro=ubuntu-22.04", "debian", ""),
        ("pkg:deb/ubuntu/a?distro=jammy", "ubuntu", "22.04"),
        ("pkg:deb/a?distro=Ubuntu:22.04:LTS", "ubuntu", "22.04"),
        ("pkg:rpm/redhat/a?distro=rhel-9.4", "redhat", "9.4"),
        ("pkg:rpm/rhel/a?distro=el9", "redhat", "9"),
        ("pkg:rpm/a?distro=Rocky%20Linux:9", "rocky", "9"),
        ("pkg:rpm/opensuse/a?distro=opensuse-leap-15.5", "opensuse", "15.5"),
        ("pkg:apk/alpine/a?distro=3.19.1", "alpine", "3.19"),
        ("pkg:apk/a?distro=Alpine:v3.19", "alpine", "3.19"),
    ],
)
def test_distribution_release_is_parsed_from_the_package_url(purl: str, distribution: str, release: str) -> None:
    found = read_purl(purl)
    assert found is not None
    assert (found.package.namespace, found.distro_release) == (distribution, release)


@pytest.mark.parametrize(
    ("purl", "systems", "release"),
    [
        ("pkg:deb/debian/a@1", {"Debian GNU/Linux": "9 (stretch)"}, "9"),
        ("pkg:deb/ubuntu/a@1", {"Ubuntu": "22.04.3 LTS (Jammy Jellyfish)"}, "22.04"),
        ("pkg:rpm/redhat/a@1", {"Red Hat Enterprise Linux": "9.4 (Plow)"}, "9.4"),
        ("pkg:rpm/redhat/a@1", {"rhel": "9.4"}, "9.4"),
        ("pkg:deb/debian/a@1?distro=debian-11", {"debian": "12"}, "11"),
        ("pkg:deb/debian/a@1", {"Ubuntu": "22.04"}, ""),
        ("pkg:deb/debian/a@1", {"debian": "11", "Debian": "12"}, ""),
        ("pkg:pypi/a@1", {"debian": "12"}, ""),
    ],
    ids=str,
)
def test_other_packages_default_to_the_release_of_the_only_operating_system(
    purl: str, systems: dict[str, str], release: str
) -> None:
    items = [
        {"type": "library", "name": "a", "purl": purl},
        *({"type": "operating-system", "name": n, "version": v} for n, v in systems.items()),
    ]
    assert [component.distro_release for component in read_contents({}, items).components] == [release]


def test_a_release_belongs_to_its_major_release() -> None:
    matches = [matches_release(version, "9.4") for version in ("9.4", "9.40", "9.2", "8", "9", "")]
    assert matches == [True, False, False, False, None, None]
    assert [matches_release(version, "9") for version in ("9", "9.4", "90")] == [True, True, False]
