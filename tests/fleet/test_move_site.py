"""A zone moves to another region, and its nodes follow."""

from __future__ import annotations

from souverix.node.main import main as souverix_node
from souverix.trust.files import TrustFiles
from tests.fleet.fleet import Fleet
from tests.fleet.runtime import run_command

MOVE = ("federation", "move", "zone", "--new-parent", "region-b", "--as", "zone-b")


def test_an_offline_node_follows_a_move_but_a_revoked_node_does_not(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    zone = fleet.add_controller("zone", fleet.add_controller("region-a", level="regional"))
    fleet.add_controller("region-b", level="regional")
    offline, revoked = fleet.add_node("offline", zone), fleet.add_node("revoked", zone)
    offline.stop()
    revoked.stop()
    ctl("pki revoke node:revoked --domain zone --reason stolen")
    fleet.advance(seconds=3)

    ctl(*MOVE, "--dry-run")
    assert "zone moved under region-b as" in ctl(*MOVE).out
    assert "1 node to migrate: offline" in ctl("get move zone").out

    offline.start()
    ctl(*MOVE, "--wait-for-nodes", "--wait-timeout", "2m")
    credentials = TrustFiles.in_directory(offline.data_dir / "tls").read()
    assert credentials.path == ("global", "region-b", "zone-b")
    assert "SUCCEEDED" in ctl("command ping", offline.name, "--wait").out
    recovery = run_command(souverix_node, ("recover", "--config", revoked.settings_file), code=2)
    assert "was revoked" in recovery.err
    assert "node.enrolled" in ctl("get audit --domain zone").out
