"""A stolen parent cannot prepare its children so that they fail to follow its replacement."""

from contextlib import nullcontext
from datetime import UTC, datetime
from unittest import mock

import pytest

from controller.fleet.trust import read_domain_trust
from controller.pki.key_store import KeyStore
from controller.pki.signing import Ed25519Signer
from federation.events.aspects import KEY_GRANT
from federation.events.chain import build_signed_batches
from federation.events.identifiers import Key, Lane, StreamId
from federation.writes.ancestor_keys import AncestorKeys
from souverix.trust.ca import IssuingCa
from tests.fleet import theft
from tests.fleet.fleet import RECONNECT_TIME_S, ROOT, TRUST_DOMAIN, Controller, Fleet
from tests.fleet.replication import create_policy, policy_versions


@pytest.mark.parametrize("is_root_known", [True, False])
def test_region_cannot_occupy_the_position_of_its_revocation(fleet: Fleet, is_root_known: bool) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    fleet.advance(seconds=5)
    region.stop()
    state = theft.replica_of(zone).state
    [write] = state.siblings(Key("region", f"controllers/{region.id}", KEY_GRANT))
    stream = StreamId("region", write.origin, Lane.CONTROL)
    forged = write._replace(sequence=state.received(stream) + 1)
    [(run, _)] = build_signed_batches(Ed25519Signer.generate(), stream, state.chain_hash(stream), [forged], b"")
    # A zone that does not know the root yet stores any batch.
    with nullcontext() if is_root_known else mock.patch.object(AncestorKeys, "admit"):
        theft.commit(fleet, zone, lambda proposal: proposal.receive(region.id, run))
    assert (state.received(stream) < forged.sequence) == is_root_known

    theft.rebuild(fleet, region)
    create_policy(region, "region/after")
    fleet.advance(seconds=RECONNECT_TIME_S)

    assert list(policy_versions(zone, "region")) == ["after"]


@pytest.mark.parametrize("is_backup_older", [False, True])
def test_root_is_replaced_after_a_root_ca_rotation(fleet: Fleet, is_backup_older: bool) -> None:
    root, zone, offline = fleet.root, fleet.add_controller("zone"), fleet.offline_dir
    fleet.add_node("edge", zone)
    backup, new_root, passphrase = root.back_up(), offline / "next", offline / "passphrase"
    fleet.ctl("pki", "init", f"--trust-domain={TRUST_DOMAIN}", f"--passphrase-file={passphrase}", f"--out={new_root}")
    root.ctl(
        f"pki rotation start global --ca-dir={offline} --passphrase-file={passphrase}",
        f"--new-root={new_root}",
        f"--new-root-passphrase-file={passphrase}",
    )
    for step in ("switch", "finish"):
        root.ctl(f"pki rotation {step} global --wait-timeout 2m")
    for file in new_root.iterdir():
        file.replace(offline / file.name)

    theft.replace_root(fleet, backup if is_backup_older else root.back_up())
    root.confirm_membership()

    assert_zone_works(fleet, zone)


@pytest.mark.parametrize("steps", [("start", "switch"), ("start", "switch", "finish")], ids=["switched", "finished"])
def test_zone_keeps_the_ca_from_a_stolen_roots_rotation(fleet: Fleet, steps: tuple[str, ...]) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    fleet.add_node("edge", zone)
    backup = root.back_up()
    for step in steps:
        root.ctl("pki rotation", step, "zone")
        fleet.advance(seconds=15)

    theft.replace_root(fleet, backup)
    root.confirm_membership()

    assert_zone_works(fleet, zone)


def test_voided_rotation_of_a_compromised_ca_is_recovered_only_with_the_signing_key(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    zone = fleet.add_controller("zone", region)
    since = theft.mark_time(fleet)
    for step in ("start --compromised-since 1s", "switch", "finish"):
        region.ctl(f"pki rotation {step} zone")
        fleet.advance(seconds=15)

    def count_compromised_cas() -> int:
        trust = read_domain_trust(theft.replica_of(region).state, "zone")
        assert trust is not None
        return len(trust.compromised_cas)

    theft.revoke(fleet, region, since)
    with mock.patch("controller.sync.dialer.create_proof", return_value=[]):
        theft.rebuild(fleet, region)
        fleet.advance(seconds=RECONNECT_TIME_S)
    assert count_compromised_cas() == 0
    fleet.advance(seconds=3 * RECONNECT_TIME_S)

    create_policy(zone, "zone/after", durable_at=ROOT)
    assert count_compromised_cas() == 1


@pytest.mark.parametrize(
    ("stolen", "steps"),
    [
        ("region", ("start", "switch --force")),
        ("region", ("start --compromised-since 1s", "switch --force", "finish --force")),
        ("root", ("start", "switch --force", "finish --force")),
    ],
    ids=["switched", "compromised", "finished"],
)
def test_voided_rotation_is_recovered_across_an_air_gap(fleet: Fleet, stolen: str, steps: tuple[str, ...]) -> None:
    root = fleet.root
    parent = root if stolen == "root" else fleet.add_controller("region", level="regional")
    site = fleet.add_air_gapped_controller("site", parent)

    def exchange_bundles(*options: str) -> None:
        for sender, receiver in ((parent, site), (site, parent)):
            receiver.ctl("bundle import --yes", *sender.export_bundle(receiver, *options))
            fleet.advance(seconds=5)

    def read_ca() -> IssuingCa:
        ca = KeyStore(site.data_dir).load_ca(datetime.now(UTC))
        assert ca is not None
        return ca

    exchange_bundles()
    fleet.add_node("edge", site)
    first_ca, backup, since = read_ca(), root.back_up(), theft.mark_time(fleet)
    local_admin, site.admin = site.admin, root.admin
    for step in steps:
        parent.ctl(f"pki rotation {step} site")
        exchange_bundles()
    key = read_ca().key.public_key()
    assert key != first_ca.key.public_key()
    site.admin = theft.issue_user(fleet, site, local_admin)

    if parent is root:
        theft.replace_root(fleet, backup)
        root.confirm_membership()
    else:
        theft.revoke(fleet, parent, since)
        theft.rebuild(fleet, parent)
    exchange_bundles("--full")
    create_policy(site, "site/between")
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "LIVE" in site.ctl("get nodes").out
    if "compromised" in steps[0]:
        assert "UNAUTHENTICATED" in site.ctl("get nodes", user=local_admin, code=None).err
    exchange_bundles()
    fleet.advance(seconds=RECONNECT_TIME_S)

    trust = read_domain_trust(theft.replica_of(parent).state, "site")
    assert trust is not None
    assert trust.certificates == (read_ca().certificate,)
    assert read_ca().key.public_key() == key
    assert trust.is_withdrawn(first_ca.certificate)
    assert bool(trust.compromised_cas) == ("compromised" in steps[0])
    assert "between" in policy_versions(root, "site")
    fleet.add_node("new", site)
    root.ctl("auth renew")
    for user in (site.admin, root.admin):
        assert site.ctl("get nodes", user=user).out.count("LIVE") == 2


def assert_zone_works(fleet: Fleet, zone: Controller) -> None:
    fleet.advance(seconds=2 * RECONNECT_TIME_S)
    create_policy(zone, "zone/after", durable_at=ROOT)
    fleet.add_node("new", zone)
    assert zone.ctl("get nodes").out.count("LIVE") == 2
