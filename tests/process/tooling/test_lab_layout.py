"""Generated configuration files for a local federation."""

import socket
from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.config.sections import ControllerConfig
from tools.lab.layout import DomainPlan, LocalLayout, Setup

TOP, LINKED, ISLAND = "global", "edge-zone-a1", "island-b9"


def laid_out(directory: Path) -> dict[str, ControllerConfig]:
    plans = [
        DomainPlan(TOP, log="sqlite"),
        DomainPlan(LINKED, TOP, log="sqlite"),
        DomainPlan(ISLAND, TOP, log="sqlite", air_gapped=True),
    ]
    layout = LocalLayout(directory, plans, setup=Setup.OFFLINE_CA)
    layout.lay_out()
    found = {plan.domain: load_config(layout.config_path(plan.domain)) for plan in plans}
    for domain in (LINKED, ISLAND):
        parent = found[domain].parent
        assert parent is not None
        assert parent.public_key == layout.public_key(TOP)
    return found


def test_domain_connects_to_its_parent_unless_air_gapped(tmp_path: Path) -> None:
    configs = laid_out(tmp_path)
    linked, island = configs[LINKED].parent, configs[ISLAND].parent
    assert linked is not None
    assert island is not None
    assert linked.addresses == (configs[TOP].listen.address,)
    [address] = island.addresses
    assert address not in {config.listen.address for config in configs.values()}
    host, _, port = address.rpartition(":")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)), timeout=5)


def test_a_layout_with_tls_enforces_rbac(tmp_path: Path) -> None:
    for config in laid_out(tmp_path).values():
        assert config.access_enforced
        assert config.access.admins == ("user:operator",)
