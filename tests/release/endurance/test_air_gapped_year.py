"""An air-gapped site below a region runs for a year on the virtual clock, with default settings.

The root makes one release per quarter, and each bundle is in transit for a week. The only repair is `issue-user`,
because a user certificate expires if it is not used for a week.
"""

import pytest

from tests.fleet.conftest import fleet, sites
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.sites import Sites

__all__ = ["fleet", "sites"]

pytestmark = pytest.mark.usefixtures("confinement")

DAY_S = 86_400
QUARTER_DAYS, TRANSIT_DAYS, JUMP_DAYS = 92, 7, 2

#: How long the fleet runs after each jump of the clock.
RENEWAL_TIME_S = 10

#: Enough for the waves of two nodes.
ROLLOUT_TIME_S = 120


def pass_days(fleet: Fleet, days: int) -> None:
    """Moves the clock in jumps. After each jump, the fleet has time to reconnect and renew its certificates."""
    for remaining_days in range(days, 0, -JUMP_DAYS):
        fleet.clock.block(seconds=min(remaining_days, JUMP_DAYS) * DAY_S)
        fleet.advance(seconds=RENEWAL_TIME_S)
    fleet.advance(seconds=RECONNECT_TIME_S)


def carry(fleet: Fleet, sender: Controller, receiver: Controller, issuer: Controller) -> None:
    """Exports a bundle and imports it a week later, with a new user certificate from `issuer`."""
    files = sender.export_bundle(receiver)
    pass_days(fleet, TRANSIT_DAYS)
    issuer.issue_admin_certificate()
    receiver.ctl("bundle import", *files)
    fleet.advance(seconds=ROLLOUT_TIME_S)


@pytest.mark.timeout(900)
def test_a_site_gets_a_release_every_quarter_for_a_year(fleet: Fleet, sites: Sites) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    island = fleet.add_air_gapped_controller("island", region)
    region.send_bundle(island)
    connected = sites.add_node("n1", region)
    daemons = [sites.add_node(name, island) for name in ("i1", "i2")]
    versions = ["2.0", "3.0", "4.0", "5.0"]

    for version in versions:
        root.issue_admin_certificate()
        sites.publish(version)
        sites.push(version, {"soakTime": "10s"})
        sites.wait(ROLLOUT_TIME_S)
        assert connected.version == version

        carry(fleet, region, island, issuer=island)
        assert [daemon.version for daemon in daemons] == [version, version]

        carry(fleet, island, region, issuer=root)
        assert root.node_ids(f'version = "{version}"') == ["i1", "i2", "n1"]
        assert sites.get_state() == "COMPLETED"
        assert region.ctl("describe domain island").out.startswith(
            "Air-gapped. Last bundle written 7d ago: 2 of 2 nodes healthy. No changes waiting.\n"
        )
        assert not root.ctl("get attention -o json").json.get("items")
        pass_days(fleet, QUARTER_DAYS - 2 * TRANSIT_DAYS)

    assert [daemon.versions for daemon in daemons] == [versions, versions]
    island.issue_admin_certificate()
    assert island.node_ids("mode = LIVE AND health = OK") == ["i1", "i2"]


@pytest.mark.timeout(900)
def test_a_site_that_lets_no_media_out_gets_releases_for_a_year(fleet: Fleet, sites: Sites) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    root.send_bundle(island)
    daemon = sites.add_node("i1", island)

    for version in ("2.0", "3.0", "4.0", "5.0"):
        pass_days(fleet, QUARTER_DAYS - TRANSIT_DAYS)
        root.issue_admin_certificate()
        sites.publish(version)
        sites.push(version, {"soakTime": "10s"})
        sites.wait(ROLLOUT_TIME_S)
        assert not root.ctl("get attention -o json").json.get("items")

        carry(fleet, root, island, issuer=island)
        assert daemon.version == version
        assert not island.ctl("get attention -o json").json.get("items")
