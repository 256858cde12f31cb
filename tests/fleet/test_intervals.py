"""Nodes that connect only at intervals, through a relay."""

from datetime import UTC, datetime, timedelta

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import connectivity_pb2
from tests.fleet.fleet import Fleet

WEEK_S = 7 * 86_400


def test_a_node_renews_before_a_long_pause_and_announces_its_return(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    relay = fleet.add_relay("mast", zone)
    buoy = fleet.add_node("buoy", zone, relay=relay, settings={"connect_interval_s": WEEK_S})
    buoy.stop()
    fleet.clock.block(seconds=10 * 3600)
    fleet.advance(seconds=10)

    buoy.start()
    fleet.advance(seconds=10)
    connectivity = root.node("buoy").connectivity
    assert connectivity.link.mode == connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
    assert (connectivity.link.reason, connectivity.link.relay) == ("scheduled_connection_complete", "mast")
    # The old certificate had 14 hours left. The node returns when the new one is due for renewal.
    return_time = connectivity.return_eta.ToDatetime(UTC)
    assert timedelta(hours=15) < return_time - datetime.now(UTC) < timedelta(hours=17)
    assert " in 1" in root.ctl("get nodes --domain zone").out

    assert "will expire before it reaches" in root.ctl("command ping buoy --ttl 1h").err
    command = root.ctl("command ping buoy -o json").json["command"]
    assert datetime.fromisoformat(command["expireTime"]) > return_time
    waited = root.ctl(f"wait command {command['id']} --for done=true --wait-timeout 1s", code=ExitCode.TIMEOUT)
    assert "scheduled connections, up to" in waited.err

    zone.restart()
    fleet.advance(seconds=3)
    assert zone.node("buoy").connectivity.return_eta == connectivity.return_eta


def test_scheduled_connections_fetch_pending_work_and_are_not_flapping(fleet: Fleet) -> None:
    root, relay = fleet.root, fleet.add_relay("mast")
    buoy = fleet.add_node("buoy", relay=relay, settings={"connect_interval_s": 20})
    relay.stop()
    command = root.ctl("command ping buoy -o json").json["command"]["id"]
    root.ctl("create attestation buoy")
    fleet.advance(seconds=20)
    assert "dial_failed" in buoy.log

    relay.start()
    fleet.advance(seconds=60)

    assert buoy.log.count("scheduled_connection_closed") >= 4
    assert "SUCCEEDED" in root.ctl("get command", command).out
    assert "registers" in root.ctl("describe attestation buoy -o json").out
    history = root.ctl("get events buoy --kind connectivity").out
    assert not any(mode in history for mode in ("LIVE", "RETURNING", "AUTONOMOUS"))
    assert not root.attention("NODE_FLAPPING")
