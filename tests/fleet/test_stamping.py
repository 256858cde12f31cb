"""A write is stamped unless one of its recipients lags, and the attention queue says which controller does."""

from unittest.mock import AsyncMock
from uuid import uuid4

import pytest

from controller.features.attention.checks.skew import FIRST_SYNC_GRACE_MS
from controller.fleet import stamping
from controller.replica.directory import ReplicaDirectory
from federation.events.aspects import DOMAIN_SPEC, POLICY
from federation.events.identifiers import Key
from federation.state.digests import Section, checksum
from souverix.v1 import replica_pb2
from tests.fleet.fleet import JOIN_TIME_S, RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.levels import restart_at_level
from tests.fleet.partitions import partitioned
from tests.fleet.replication import create_policy
from tests.fleet.theft import replica_of


def has_stamps(at: Controller, key: Key) -> bool:
    [write] = replica_of(at).state.siblings(key)
    return write.event().HasField("stamps")


def stamps(at: Controller, domain: str = "") -> bool:
    """Writes a new policy in a domain, by default the controller's own, and returns whether the write is stamped."""
    domain, policy = domain or at.name, f"p-{uuid4().hex}"
    create_policy(at, f"{domain}/{policy}")
    return has_stamps(at, Key(domain, f"policies/{policy}", POLICY))


def create_stamped_domain(at: Controller, domain: str) -> bool:
    at.ctl("create domain", domain, "--parent", at.name)
    return has_stamps(at, Key(domain, f"domains/{domain}", DOMAIN_SPEC))


def test_a_federation_without_an_older_controller_always_stamps(fleet: Fleet) -> None:
    root = fleet.root
    assert stamps(root)
    assert create_stamped_domain(root, "plain")
    root.ctl("create domain later --parent global --level local")
    assert replica_of(root).state.authority.records["later"].awaits_controller
    assert stamps(root, "later")

    site = fleet.add_air_gapped_controller("site")
    assert stamps(root)
    root.send_bundle(site)
    assert stamps(site)

    zone = fleet.add_controller("zone")
    fleet.partition(zone)
    assert stamps(zone)
    fleet.heal(zone)

    backup = root.back_up()
    root.stop()
    root.start()
    assert stamps(root)
    root.restore(backup)
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert stamps(root)
    assert not any(controller.attention("VERSION_SKEW") for controller in (root, site, zone))


def test_a_controller_that_is_registered_by_hand_lags_unless_its_level_is_given(fleet: Fleet) -> None:
    root = fleet.root

    def register(domain: str, *options: str) -> None:
        public_key = root.run("keygen", "--out", fleet.directory / f"{domain}.pem").out.strip()
        root.ctl("federation register-child", domain, "--public-key", public_key, *options)
        fleet.advance(seconds=JOIN_TIME_S)

    register("known", "--feature-level=2")
    assert stamps(root)

    register("unknown")
    assert not stamps(root)
    assert not root.attention("VERSION_SKEW")
    fleet.advance(seconds=FIRST_SYNC_GRACE_MS / 1000)
    [item] = root.attention("VERSION_SKEW")
    assert "unknown-control (version unknown) keeps concurrent edits from merging in global, unknown" in item.cause

    root.ctl("federation revoke-controller unknown-control --reason lost")
    fleet.advance(seconds=JOIN_TIME_S)
    assert stamps(root)
    assert not root.attention("VERSION_SKEW")


def test_only_the_branch_of_a_lagging_controller_is_not_stamped(fleet: Fleet) -> None:
    root, old, new = fleet.root, fleet.add_controller("old"), fleet.add_controller("new")
    assert stamps(root)

    restart_at_level(fleet, 1, old)
    assert [stamps(controller) for controller in (root, old, new)] == [False, False, True]
    assert not create_stamped_domain(old, "rack")
    [item] = root.attention("VERSION_SKEW")
    assert "old-control (0.1.0, level 1) keeps concurrent edits from merging in global, old and" in item.cause

    fleet.partition(old)
    root.ctl("federation retire old --subtree --reason closed --yes --force")
    assert stamps(root)


def test_a_controller_does_not_stamp_while_one_of_its_replicas_or_ancestors_lags(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    directory = ReplicaDirectory(replica_of(zone))
    standby = replica_pb2.Replica(id="r2", build={"version": "0.1.0", "feature_level": 1})
    for records, is_stamped in (([standby.SerializeToString()], False), ([], True)):
        directory.etcd = AsyncMock(records=AsyncMock(return_value=records))
        fleet.clock.run(directory.read())
        assert stamps(zone) == is_stamped
        fleet.advance(seconds=JOIN_TIME_S)
        assert stamps(root) == is_stamped

    restart_at_level(fleet, 1, root)
    assert not stamps(zone)
    assert not create_stamped_domain(zone, "rack")
    [item] = zone.attention("VERSION_SKEW")
    assert root.id in item.cause


def test_writes_do_not_read_the_builds_again(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.add_controller("zone")
    assert stamps(fleet.root)

    monkeypatch.setattr(stamping, "read_build", lambda *_: pytest.fail("a write has read a build"))
    assert stamps(fleet.root)


def test_a_rollback_before_merged_values_are_stored_is_reported(fleet: Fleet) -> None:
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("create policy zone/sip --config app:port=1 --yes")
    with partitioned(fleet, zone):
        zone.ctl("set policy zone/sip --config app:port=2 --yes")
        root.ctl("set policy zone/sip --config app:ttl=60 --yes")
    assert not root.attention("UNSTORED_MERGE")
    # The state digest must match that of 0.1.0, which has only the writes.
    state, key = replica_of(root).state, Key("zone", "policies/sip", POLICY)
    state.digests.take_snapshot(state, section := Section("zone", POLICY.lane))
    assert state.digests.sections[section].winners[key] in map(checksum, state.siblings(key))

    restart_at_level(fleet, 1, zone)
    [item] = root.attention("UNSTORED_MERGE")
    assert item.cause.startswith("zone-control (0.1.0, level 1) cannot merge")
    assert "misses changes to policies/sip" in item.cause

    root.ctl("set conflict --keep-both --all")
    fleet.advance(seconds=JOIN_TIME_S)
    assert not root.attention("UNSTORED_MERGE")
