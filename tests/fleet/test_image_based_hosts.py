"""Users can see a host's booted image, and why its packages are unknown."""

import pytest

from souverix.fleetsim.host import SyntheticHost
from souverix.node.host.linux_host import LinuxHost
from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.unit.node.host_files import write_host_file

IMAGE = "418.94.202506251005-0"
REASON = "failed to read the RPM database in /usr/share/rpm: file is not a database"


def test_booted_image_and_package_error_reach_the_api_cli_and_console(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    root = tmp_path_factory.mktemp("host")
    write_host_file(root, "etc/os-release", f"ID=rhcos\nOSTREE_VERSION='{IMAGE}'")
    write_host_file(root, "usr/share/rpm/rpmdb.sqlite", "not SQLite" * 100)
    host = LinuxHost(root)
    monkeypatch.setattr(SyntheticHost, "inventory", host.inventory)
    monkeypatch.setattr(SyntheticHost, "packages", host.packages)
    fleet.add_node("edge-1", fleet.add_controller("zone"))
    fleet.advance(seconds=10)

    node = fleet.root.node("edge-1")
    assert node.supply_chain.software.os_image.version == IMAGE
    assert node.inventory.packages_error == REASON
    for text in (fleet.root.ctl("get node edge-1 -o json").out, console_page(fleet, "/nodes/edge-1").text):
        assert IMAGE in text
        assert REASON in text
    assert REASON in console_page(fleet, "/nodes/edge-1/packages").text
