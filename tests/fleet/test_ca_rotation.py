"""Both domain CAs and the root CA are replaced with the documented commands while writes continue."""

from pathlib import Path

from souverix.trust.files import TrustFiles, read_roots
from souverix.v1.controller_pb2 import PEER_STATE_LIVE
from tests.fleet.fleet import TRUST_DOMAIN, Fleet
from tests.fleet.replication import continuous_writes, only_peer, policy_versions


def test_all_cas_are_replaced_under_load_and_an_offline_node_catches_up(fleet: Fleet, tmp_path: Path) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    relay = fleet.add_relay("relay-1", zone)
    # Without an enrollment address, this node could not recover if it were left behind.
    relayed = fleet.add_node("relayed", zone, relay=relay, settings={"enrollment": []})
    offline = fleet.add_node("offline", zone)
    offline.stop()
    old_cas = set(TrustFiles.in_directory(offline.data_dir / "tls").read().ca_chain)
    passphrase, new_root = fleet.offline_dir / "passphrase", tmp_path / "new-root"
    root_ca = ("--ca-dir", fleet.offline_dir, "--passphrase-file", passphrase)
    fleet.ctl("pki", "init", "--trust-domain", TRUST_DOMAIN, "--passphrase-file", passphrase, "--out", new_root)

    def rotation(*arguments: object, code: int = 0) -> None:
        root.ctl("pki rotation", *arguments, code=code)
        fleet.advance(seconds=5)

    with continuous_writes(zone, interval_s=2) as written:
        rotation("start", "zone")
        rotation("switch", "zone")
        rotation("finish", "zone", "--wait-timeout", "0s", code=7)
        rotation("finish", "zone", "--skip-offline")

        rotation("start", "global", *root_ca)
        rotation("switch", "global")
        rotation("finish", "global")

        rotation("start", "global", *root_ca, "--new-root", new_root, "--new-root-passphrase-file", passphrase)
        rotation("switch", "global", "--skip-offline")
        rotation("finish", "global", "--skip-offline")
    offline.start()
    fleet.advance(seconds=30)

    assert "FINISHED" in root.ctl("get rotation global").out
    assert policy_versions(root, "zone") == written
    assert root.ctl("get nodes").out.count("LIVE") == 3
    for directory in (relay.directory, relayed.data_dir, offline.data_dir):
        credentials = TrustFiles.in_directory(directory / "tls").read()
        assert credentials.roots == read_roots(new_root / "roots.pem")
        assert old_cas.isdisjoint(credentials.ca_chain)


def test_a_switch_to_a_new_ca_is_not_reported_as_a_link_error(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    root_ca = ("--ca-dir", fleet.offline_dir, "--passphrase-file", fleet.offline_dir / "passphrase")

    for step in (("start", "zone"), ("switch", "zone"), ("start", "global", *root_ca), ("switch", "global")):
        if step[:2] == ("start", "global"):
            root.ctl("pki rotation finish zone")
        root.ctl("pki rotation", *step)
        fleet.advance(seconds=20)

        for peer in (only_peer(root), only_peer(zone)):
            assert (peer.state, peer.last_error) == (PEER_STATE_LIVE, ""), step
