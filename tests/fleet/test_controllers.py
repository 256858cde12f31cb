"""`souverixctl get controllers` shows only what the controller knows and the user may read."""

import re
from unittest.mock import ANY

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import controller_pb2
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.standbys import fail_over_to_standby, share_logs_between_replicas

CONNECTED = ["sqlite", "r1", "file lock"]
UNKNOWN = ["unknown"] * 3

#: Time for a controller to learn the state of the links beyond its direct peers.
PROPAGATION_TIME_S = 20


def rows(at: Controller, user: str = "") -> dict[str, list[str]]:
    """Returns the table's cells by controller ID, without the VERSION and VERIFIED columns."""
    table = read_table(at, user)
    return {name: [level, *cells, domains] for name, level, _version, *cells, _verified, domains in table}


def verified_column(at: Controller) -> list[str]:
    return [cells[-2] for cells in read_table(at)]


def read_table(at: Controller, user: str = "") -> list[list[str]]:
    lines = at.ctl("get controllers", user=user).out.splitlines()[1:]
    return [re.split(r"  +", line.strip()) for line in lines]


def test_leader_and_lag_columns_reflect_a_partition(fleet: Fleet) -> None:
    root, region = fleet.root, fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("edge", region)
    zone.ctl("create node edge-7")
    fleet.advance(seconds=PROPAGATION_TIME_S)
    healthy = {
        root.id: ["GLOBAL", *CONNECTED, "(self)", "global"],
        region.id: ["REGIONAL", *CONNECTED, "0s", "region"],
        zone.id: ["LOCAL", *CONNECTED, "0s", "edge"],
    }
    assert list(rows(root).items()) == list(healthy.items())
    assert re.fullmatch(r"- [\d.]+m?s -", " ".join(verified_column(root)))
    assert rows(zone)[region.id] == healthy[region.id]
    assert "lease file lock  fencing token " in root.ctl("federation status").out

    fleet.partition(zone)
    fleet.advance(seconds=70)
    assert rows(root)[zone.id] == rows(region)[zone.id] == ["LOCAL", *UNKNOWN, "1m", "edge"]
    assert rows(zone) == {
        root.id: ["GLOBAL", *UNKNOWN, "1m", "global"],
        region.id: ["REGIONAL", *UNKNOWN, "1m", "region"],
        zone.id: ["LOCAL", *CONNECTED, "(self)", "edge"],
    }

    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert rows(root) == healthy


def test_a_grandchild_that_never_connected_has_an_unknown_lag(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = Controller(fleet, "zone", region)
    zone.install("join", region.create_token("--child", "zone"))
    fleet.advance(seconds=PROPAGATION_TIME_S)

    assert rows(fleet.root)[zone.id] == ["LOCAL", *UNKNOWN, "unknown", "zone"]


def test_the_lag_of_an_air_gapped_zone_includes_the_time_in_transit(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_air_gapped_controller("zone")
    assert rows(root)[zone.id] == ["AUTONOMOUS", *UNKNOWN, "unknown", "zone"]
    assert rows(zone) == {zone.id: ["unknown", *CONNECTED, "(self)", "unknown"]}

    root.ctl("create policy global/base --policy-version v1 --yes")
    root.send_bundle(zone)
    assert rows(zone, root.admin)[root.id] == ["GLOBAL", *UNKNOWN, "0s", "global"]

    assert verified_column(root) == ["-", "unknown"]

    files = zone.export_bundle(root)
    fleet.advance(seconds=130)
    root.ctl("bundle import", *files)
    assert rows(root)[zone.id] == ["AUTONOMOUS", *UNKNOWN, "2m", "zone"]


def test_list_reflects_authority_transfer_and_retirement(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("create domain tenant --parent global")
    root.ctl("federation transfer-authority zone --reason drill --wait --to", root.id)
    assert [cells[-1] for cells in rows(root).values()] == ["global,tenant,zone", "-"]

    root.ctl("delete domain tenant")
    root.ctl("federation retire", zone.name, "--reason=closed", "--force", "--yes")
    assert rows(root) == {root.id: ["GLOBAL", *CONNECTED, "(self)", "global"]}


def test_a_zone_user_sees_neither_the_parent_nor_a_sibling(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_controller("sibling")
    user = fleet.add_user("bob", "viewer", "zone")

    assert list(rows(zone, user)) == [zone.id]
    assert fleet.root.ctl("get controllers -o json", user=user).json["controllers"] == [
        {
            "id": zone.id,
            "domain": "zone",
            "level": "AUTHORITY_LEVEL_LOCAL",
            "masterOfRecordDomains": ["zone"],
            "syncLag": "0s",
            "logKind": "sqlite",
            "leader": "r1",
            "verification": {"verifyTime": ANY},
            "build": ANY,
        }
    ]


def test_export_to_a_grandchild_names_its_parent(fleet: Fleet) -> None:
    island = fleet.add_air_gapped_controller("island", fleet.add_controller("region", level="regional"))
    fleet.advance(seconds=5)

    for name in (island.name, island.id):
        error = fleet.root.ctl("bundle export --to", name, "--out", fleet.directory, code=ExitCode.NOT_FOUND).err
        assert "only with its parent, region-control" in error


def test_the_root_follows_a_failover_of_a_grandchild(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    share_logs_between_replicas(monkeypatch)
    zone = fleet.add_controller("edge", fleet.add_controller("region", level="regional"))
    with fail_over_to_standby(zone):
        fleet.advance(seconds=PROPAGATION_TIME_S)
        assert rows(fleet.root)[zone.id][1:4] == CONNECTED
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert rows(fleet.root)[zone.id][1:4] == rows(zone)[zone.id][1:4] != CONNECTED


def test_a_controller_has_no_mode_until_it_has_synced(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_air_gapped_controller("zone")
    fleet.advance(seconds=PROPAGATION_TIME_S)
    assert "controllerMode" not in root.ctl("get domain zone -o json").json["domain"]
    assert "AUTONOMOUS" not in root.ctl("get overview zone").out

    root.send_bundle(zone)
    zone.send_bundle(root)
    assert "AUTONOMOUS" in root.ctl("get overview zone").out


@pytest.mark.parametrize("mode", ["manual", "continuous"])
def test_bundles_reduce_the_lag_of_a_peer_that_was_once_connected(fleet: Fleet, mode: str) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root.ctl("set authority zone --sync", mode)
    fleet.advance(seconds=10)
    fleet.partition(zone)
    root.ctl("create policy global/sip --config app:port=5060 --yes")
    fleet.advance(seconds=120)

    root.send_bundle(zone)
    zone.send_bundle(root)

    [peer] = root.api.ListPeers(controller_pb2.ListPeersRequest()).peers
    [_, child] = root.api.ListControllers(controller_pb2.ListControllersRequest()).controllers
    assert child.HasField("sync_lag")
    assert max(peer.lag.behind.seconds, child.sync_lag.seconds) < 60

    root.send_bundle(zone)
    [parent, _] = zone.api.ListControllers(controller_pb2.ListControllersRequest()).controllers
    assert parent.HasField("sync_lag")
    assert parent.sync_lag.seconds < 60


def test_staleness_warning_allows_for_a_link_that_has_just_reconnected(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    zone.restart()
    fleet.advance(seconds=3)

    [peer] = zone.api.ListPeers(controller_pb2.ListPeersRequest()).peers
    assert peer.state == controller_pb2.PEER_STATE_LIVE
    assert "global is out of sync" in zone.ctl("get policies --domain global").err
    fleet.advance(seconds=20)
    assert "may be stale" not in zone.ctl("get policies --domain global").err
