"""Renewals and expiry alerts follow the configured certificate lifetime, however short it is."""

from collections import defaultdict
from datetime import UTC, datetime

from souverix.trust.files import TrustFiles
from tests.fleet.fleet import Fleet

HOUR_S = 3600


def test_one_minute_certificates_are_renewed_on_time_without_alerts(fleet: Fleet) -> None:
    lifetimes = {"machine_lifetime_h": 60 / HOUR_S, "controller_lifetime_h": 60 / HOUR_S}
    zone = fleet.add_controller("zone", settings={"ca": lifetimes})
    node = fleet.add_node("edge-1", zone)
    serials = defaultdict(set)

    for _ in range(80):
        fleet.advance(seconds=5)
        assert not zone.attention("CERTIFICATE_EXPIRING")
        for directory in (node.data_dir / "tls", zone.data_dir / "keys"):
            leaf = TrustFiles.in_directory(directory).read().leaf
            assert leaf.not_valid_after_utc > datetime.now(UTC)
            serials[directory].add(leaf.serial_number)

    # One renewal every 40 to 48 seconds, which is more than the burst of the rate limit.
    assert all(9 <= len(serial) <= 11 for serial in serials.values()), serials
    assert fleet.root.node_ids("mode = LIVE") == ["edge-1"]
    for host in (fleet.root, zone, node):
        assert not [line for line in host.log.splitlines() if "warning" in line.lower()]
