"""Histories that random fleets have found, each reduced to the faults that matter."""

from __future__ import annotations

from functools import partial
from unittest import mock

import pytest

from controller.features.attention.probes.grants import probe_signing_key
from controller.fleet.recovery import is_recovering
from controller.fleet.state_view import find_node_placement
from federation.events.aspects import AUTHORITY, EXISTENCE, KEY_GRANT, NODE_SPEC, PLACEMENT, POLICY, STREAM_SEALED
from federation.events.identifiers import Key
from federation.rules.restrictions import StreamLimit
from federation.state.name_collisions import collision_key, is_declined
from federation.state.retirement import retirement_key
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import decide_revocation
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2, domain_pb2, node_pb2, policy_pb2
from tests.simulation import invariants
from tests.simulation.attention import PRINCIPAL, follow_attention_items, grant_key
from tests.simulation.duties import write_declaration
from tests.simulation.faults import Faults
from tests.simulation.fleet import Controller, Fleet, leader_of
from tests.simulation.losses import list_reports
from tests.simulation.moving import Moving
from tests.simulation.namesakes import NODE
from tests.simulation.network import DOWN, UP
from tests.simulation.replica import Decide
from tests.simulation.retention import Retention
from tests.simulation.run import come_to_rest
from tests.simulation.theft.host import StolenHost
from tests.simulation.world import InvariantViolated, World

#: Time in which connected controllers get in sync, also over slow links.
STEP_MS = 4_000


class Story:
    """A root, a region and a zone. Every step waits until the connected controllers are in sync."""

    def __init__(self, *air_gapped: int) -> None:
        self.fleet = fleet = Fleet(World(seed=1), parents=(0, 0, 1))
        self.root, self.region, self.zone = fleet.controllers
        for controller in fleet.controllers:
            controller.first_master = controller.name
        for number in air_gapped:
            fleet.open_air_gap(fleet.controllers[number])
        #: The latest backup of each controller, which is initially empty.
        self._backups = {each: fleet.backups.take(each) for each in fleet.controllers}
        fleet.start()
        self.wait()

    def wait(self) -> None:
        self.fleet.world.run_until(self.fleet.world.now_ms + STEP_MS)

    def submit(self, at: Controller, decide: Decide) -> None:
        errors: list[Exception | None] = []
        leader_of(at).submit(decide, lambda _, error: errors.append(error))
        self.wait()
        assert errors == [None]

    def rename_node(self, at: Controller, name: str) -> None:
        spec = node_pb2.NodeSpec(display_name=name)
        self.submit(at, lambda p: p.write(at.domain, NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    def list_names(self, at: Controller, domain: str) -> set[str]:
        writes = leader_of(at).state.siblings(Key(domain, NODE, NODE_SPEC))
        return {write.body().display_name for write in writes}

    def replace(self, at: Controller, child: Controller, *, voids_all: bool = False) -> None:
        def decide(proposal: Proposal) -> None:
            name, domain = child.name, child.domain
            record = decide_revocation(proposal.state, name, domain, "stolen", is_recovering=False)
            if voids_all:
                del record.streams[:]
            proposal.write(domain, f"controllers/{name}", STREAM_SEALED, record, principal=PRINCIPAL)
            grant_key(proposal, child, is_replacement=True)

        leader_of(at).submit(decide, lambda *_: None)  # A rebuild can interrupt the reply.
        self.wait()
        assert leader_of(at).state.validity.restrictions.revoked_incarnation(child.name)

    def declare(self, at: Controller, domain: str, parent: str) -> None:
        declaration = DomainDeclaration(
            domain=domain,
            spec=domain_pb2.DomainSpec(parent=parent),
            master_of_record=at.name,
            level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
        )

        def decide(proposal: Proposal) -> None:
            term = proposal.state.authority.get_term(parent)
            declare_domain(partial(proposal.write, principal=PRINCIPAL), declaration, term, proposal.wall_ms)

        self.submit(at, decide)

    def back_up(self, *controllers: Controller) -> None:
        self._backups |= {each: self.fleet.backups.take(each) for each in controllers}

    def roll_back(self, *controllers: Controller) -> None:
        for each in controllers:
            self.fleet.backups.restore(each, self._backups[each])
        self.wait()

    def disconnect(self, *children: Controller) -> None:
        for child in children:
            self.fleet.network.block(child.number, (UP, DOWN))
            self.fleet.network.cut(child.number, silently=False)

    def reconnect(self, child: Controller) -> None:
        self.fleet.network.clear(child.number)
        self.wait()

    def forge(self, stolen: Controller, victim: Controller, key: Key, body: object) -> None:
        """Writes with a copy of a controller's disk, and syncs that copy with `victim`."""
        host = StolenHost(stolen)
        self.submit(host, lambda p: p.write(*key, body, principal="user:mallory"))
        with mock.patch("tests.simulation.endpoint.BUSY", 0):
            host.connect(leader_of(victim))
            self.wait()

    def recover(self) -> None:
        """Ends all faults, and checks all invariants."""
        Faults(self.fleet).heal()
        follow_attention_items(self.fleet, partial(come_to_rest, self.fleet.world, self.fleet))
        invariants.check(self.fleet)


@pytest.mark.parametrize("air_gapped", [(), (1, 2)])
def test_a_key_change_keeps_lost_events_that_only_the_root_has(air_gapped: tuple[int, ...]) -> None:
    story = Story(*air_gapped)
    region, zone = story.region, story.zone
    story.back_up(region, zone)
    story.rename_node(zone, "lost")
    story.declare(zone, "rack", zone.domain)
    story.disconnect(region)
    story.roll_back(region, zone)
    story.submit(region, partial(grant_key, child=zone))

    story.recover()

    for each in story.fleet.controllers:
        assert story.list_names(each, zone.domain) == {"lost"}
        assert "rack" in leader_of(each).state.authority.records


@pytest.mark.parametrize("air_gapped", [(), (1, 2)])
def test_a_key_change_keeps_lost_events_that_only_a_child_has(air_gapped: tuple[int, ...]) -> None:
    story = Story(*air_gapped)
    region, backups = story.region, story.fleet.backups
    backup = backups.take(region)
    story.disconnect(region)
    story.rename_node(region, "lost")
    story.disconnect(story.zone)
    backups.restore(region, backup, is_announced=True)
    story.reconnect(region)
    story.submit(story.root, partial(grant_key, child=region))
    keys = leader_of(story.root).state.keys
    assert keys.is_retired(region.name, region.domain, region.signers[0].key_id)

    story.recover()

    assert story.list_names(story.root, region.domain) == {"lost"}


def test_an_air_gapped_zone_learns_of_a_key_change_that_it_has_lost() -> None:
    story = Story(2)
    zone = story.zone
    story.back_up(zone)
    story.submit(story.region, partial(grant_key, child=zone))
    story.recover()
    story.roll_back(zone)
    story.rename_node(zone, "restored")

    story.recover()

    assert story.list_names(story.root, zone.domain) == {"restored"}


def test_a_domain_that_a_key_change_has_missed_is_reported_if_its_id_is_reused() -> None:
    story = Story()
    region, zone = story.region, story.zone
    story.back_up(region, zone)
    story.declare(zone, "rack", zone.domain)
    story.disconnect(region)
    story.roll_back(region, zone)
    story.declare(region, "rack", region.domain)
    story.submit(region, partial(grant_key, child=zone))

    story.recover()

    assert any(report.domain == "rack" and report.count for report in list_reports(story.fleet))


@pytest.mark.parametrize("cause", ["revocation", "collision"])
def test_an_unreachable_catch_up_target_is_replaced(cause: str) -> None:
    story = Story()
    region, backups = story.region, story.fleet.backups
    backup = backups.take(region)
    story.declare(story.zone, "rack", story.zone.domain)
    story.disconnect(region, story.zone)
    backups.restore(region, backup, is_announced=True)
    story.wait()
    if cause == "revocation":
        story.replace(region, story.zone, voids_all=True)
    else:
        story.declare(region, "rack", region.domain)
    leader, parent = leader_of(region), leader_of(story.root)
    # The root answers the restore record before it has received the later events.
    for commit in leader.commits(backup.end, 1):
        for run in commit.runs:
            parent.submit(partial(Proposal.receive, peer=region.name, run=run), lambda *_: None)
    story.wait()

    story.reconnect(region)

    assert not is_recovering(leader_of(region).state, leader_of(region).identity)


def test_an_air_gapped_parent_returns_a_fork_that_its_child_has_since_dropped() -> None:
    story = Story(1)
    region = story.region
    story.back_up(region)
    story.disconnect(region)
    story.rename_node(region, "first")
    story.rename_node(region, "at the zone")
    story.disconnect(story.zone)
    story.roll_back(region)
    story.rename_node(region, "at the root")
    story.reconnect(region)
    story.recover()

    assert story.list_names(story.root, region.domain) == {"at the zone", "at the root"}


def test_a_fork_of_a_revoked_stream_is_not_signed_again_with_the_new_key() -> None:
    story = Story()
    region, zone = story.region, story.zone
    story.back_up(zone)
    story.rename_node(zone, "valid")
    story.disconnect(zone)
    story.roll_back(zone)
    story.replace(region, zone)
    story.rename_node(zone, "void")
    story.recover()

    assert story.list_names(story.root, zone.domain) == {"valid"}


def test_a_deletion_conflicts_with_an_update_that_its_writer_has_forgotten() -> None:
    story = Story()
    zone = story.zone
    key = Key(zone.domain, NODE, EXISTENCE)
    story.back_up(zone)
    story.rename_node(zone, "forgotten")
    story.disconnect(zone)
    story.roll_back(zone)
    story.submit(zone, lambda p: p.write(*key, facts_pb2.Existence(), principal=PRINCIPAL))
    story.recover()

    values = leader_of(story.root).state.siblings(key)
    assert {write.body().exists for write in values} == {False, True}


def test_an_empty_log_does_not_sign_in_a_generation_whose_key_it_has_lost() -> None:
    story = Story()
    zone = story.zone
    story.replace(story.region, zone)
    story.rename_node(zone, "with the new key")
    incarnation = leader_of(zone).identity.incarnation
    story.disconnect(zone)
    story.roll_back(zone)
    leader_of(zone).forgot(incarnation)  # The parent's handshake does this, before any event arrives.
    story.wait()

    assert leader_of(zone).proposal().signing_blocked
    story.recover()


def test_a_domain_can_be_declared_again_behind_writes_that_wait_for_it() -> None:
    story = Story()
    root, zone = story.root, story.zone
    key = Key(zone.domain, "policies/base", POLICY)
    zone.joins_at_start = False
    story.submit(root, lambda p: p.write(*key, policy_pb2.PolicySpec(), principal=PRINCIPAL))
    story.replace(root, story.region, voids_all=True)
    assert not leader_of(story.region).state.siblings(key)

    story.submit(root, partial(write_declaration, child=zone))
    story.recover()

    assert leader_of(story.region).state.siblings(key)


def test_writes_that_wait_for_a_grant_in_a_retired_domain_are_reported() -> None:
    story = Story()
    root, region, zone = story.fleet.controllers
    story.disconnect(region)
    story.replace(region, zone)
    story.rename_node(zone, "with a key that the root never learns of")
    [run] = leader_of(zone).commits(len(zone.log.commits) - 1, 1)[0].runs
    story.submit(root, lambda p: p.receive(region.name, run))
    assert leader_of(root).state.blocked

    retirement = authority_pb2.Retirement(domain=region.domain, reason="closed")
    story.submit(root, lambda p: p.write(*retirement_key(region.domain), retirement, principal=PRINCIPAL))

    assert NODE in {event.subject for each in list_reports(story.fleet) for event in each.events}


def test_a_node_returns_if_a_rollback_loses_the_domain_that_it_was_moved_to() -> None:
    story = Story()
    root, home = story.root, story.region.domain
    first = facts_pb2.Placement(domain=home, epoch=1)
    story.submit(root, lambda p: p.write(home, NODE, PLACEMENT, first, principal=PRINCIPAL))
    story.back_up(root)
    story.declare(root, "lab", root.domain)
    story.submit(root, lambda p: move_node(p, NODE, home, "lab", principal=PRINCIPAL))
    story.roll_back(root)
    story.recover()

    placement = find_node_placement(leader_of(story.region).state, NODE)
    assert placement is not None
    assert (placement.domain, placement.epoch) == (home, 1)


def test_concurrent_values_of_a_moved_node_stay_concurrent_when_they_are_reappended() -> None:
    story = Story()
    region, zone = story.region, story.zone
    first = facts_pb2.Placement(domain=zone.domain, epoch=1)
    story.submit(zone, lambda p: p.write(zone.domain, NODE, PLACEMENT, first, principal=PRINCIPAL))
    story.disconnect(zone)
    story.rename_node(zone, "by the zone")
    spec = node_pb2.NodeSpec(display_name="by the region")
    story.submit(region, lambda p: p.write(zone.domain, NODE, NODE_SPEC, spec, principal=PRINCIPAL))
    story.reconnect(zone)
    story.back_up(region)
    story.submit(region, lambda p: p.write(region.domain, "nodes/n2", NODE_SPEC, spec, principal=PRINCIPAL))
    story.disconnect(region, zone)
    story.roll_back(region)
    # The last move's copies supersede those of the first, but not each other.
    for old, new in ((zone, region), (region, zone), (zone, region)):
        move = partial(move_node, subject=NODE, old_domain=old.domain, new_domain=new.domain, principal=PRINCIPAL)
        story.submit(region, move)
    story.recover()

    assert story.list_names(story.root, region.domain) == {"by the zone", "by the region"}


@pytest.mark.parametrize("dropped_count", [1, 3])
def test_a_pruned_value_returns_when_a_fork_repair_drops_its_successors(dropped_count: int) -> None:
    story = Story()
    region, zone = story.region, story.zone
    story.rename_node(zone, "pruned")
    story.back_up(region, zone)
    other_key, spec = Key(zone.domain, "nodes/n2", NODE_SPEC), node_pb2.NodeSpec()
    story.submit(zone, lambda p: p.write(*other_key, spec, principal=PRINCIPAL))
    story.disconnect(region)
    story.roll_back(region, zone)
    for _ in range(dropped_count):
        story.rename_node(zone, "dropped")
    state = leader_of(region).state
    Retention(story.fleet).shorten(region, state, 0, state.next_offset, lambda *_: True)
    story.disconnect(zone)
    story.roll_back(zone)
    story.reconnect(region)
    assert not story.list_names(region, zone.domain)
    story.recover()

    for each in story.fleet.controllers:
        assert story.list_names(each, zone.domain) == {"pruned"}


def test_a_domain_that_was_declared_with_a_voided_key_is_void_for_its_writer_too() -> None:
    story = Story()
    root, region, zone = story.fleet.controllers
    story.disconnect(region)
    story.replace(region, zone)
    story.declare(zone, "lab", zone.domain)
    story.replace(root, region)
    story.recover()

    assert leader_of(zone).state.authority.get_record("lab") is None
    assert "lab" in {report.domain for report in list_reports(story.fleet)}


def test_a_site_whose_move_is_lost_everywhere_is_rebuilt_only_if_it_asks() -> None:
    story = Story()
    fleet = story.fleet
    story.back_up(story.root, story.region)
    with (
        mock.patch("tests.simulation.moving.CANCELLED", 0),
        mock.patch.object(fleet, "may_connect", lambda child: not child.predecessor),
    ):
        fleet.moving = Moving(fleet, story.zone, story.root)
        fleet.moving.plan(1_000)
        story.wait()
        story.wait()
        assert story.zone.has_left
        story.roll_back(story.root, story.region)

    advice = "controller.features.attention.probes.grants.format_rebuild_advice"
    with mock.patch(advice, return_value=""), pytest.raises(InvariantViolated, match="no attention item"):
        story.recover()
    story.recover()

    assert story.zone.is_linked


def test_a_bundle_reveals_a_rollback_that_has_lost_only_a_new_domain() -> None:
    story = Story(1)
    root = story.root
    story.back_up(root)
    story.declare(root, "lab", story.region.domain)
    story.roll_back(root)
    story.recover()

    assert "lab" in leader_of(root).state.authority.records


def test_an_air_gapped_zone_returns_the_revocation_for_which_it_rejects_its_parent() -> None:
    story = Story(2)
    root, region = story.root, story.region
    story.back_up(root, region)
    story.replace(root, region)
    story.roll_back(root, region)
    story.recover()

    assert leader_of(root).state.validity.restrictions.revoked_incarnation(region.name)


def test_a_void_stream_stays_void_when_its_domain_id_is_reused_elsewhere() -> None:
    story = Story()
    region, zone = story.region, story.zone
    story.declare(zone, "lab", zone.domain)
    streams = [stream for stream in leader_of(zone).state.streams if stream.domain == "lab"]
    story.replace(region, zone, voids_all=True)
    story.declare(region, "lab", region.domain)

    for each in (story.root, region):
        state = leader_of(each).state
        assert state.authority.records["lab"].parent == region.domain
        assert {state.limit(stream) for stream in streams} == {StreamLimit(0, b"")}
    story.recover()


def test_an_air_gapped_zone_with_a_void_fork_learns_of_the_revocation() -> None:
    story = Story(2)
    root, region, zone = story.fleet.controllers
    story.back_up(region)
    story.disconnect(region)
    story.rename_node(region, "void")
    assert story.list_names(zone, region.domain) == {"void"}
    story.disconnect(zone)
    story.roll_back(region)
    story.rename_node(region, "valid")
    story.reconnect(region)
    story.replace(root, region)
    story.recover()

    assert story.list_names(zone, region.domain) == {"valid"}


def test_a_zone_does_not_return_what_a_thief_has_signed_in_the_root_domain() -> None:
    story = Story()
    key = Key(story.root.domain, "policies/p", POLICY)
    story.forge(story.region, story.zone, key, policy_pb2.PolicySpec(version="forged"))

    assert leader_of(story.zone).state.blocked
    assert not leader_of(story.region).state.siblings(key)
    assert story.zone.is_in_sync


def test_a_stolen_region_cannot_disconnect_its_zone_with_an_id_collision() -> None:
    story = Story()
    root, region, zone = story.fleet.controllers
    grant = facts_pb2.KeyGrant(controller=root.name, domain=zone.domain)
    story.forge(region, root, Key(zone.domain, f"controllers/{root.name}", KEY_GRANT), grant)
    story.replace(root, region)
    story.rename_node(zone, "after the theft")

    assert story.list_names(root, zone.domain) == {"after the theft"}


def test_a_zone_recovers_its_declaration_from_a_stream_that_a_thief_has_forked() -> None:
    story = Story()
    root, region, zone = story.fleet.controllers
    key, genuine = Key(zone.domain, "policies/p", POLICY), policy_pb2.PolicySpec(version="genuine")
    story.disconnect(zone)
    story.forge(region, zone, key, policy_pb2.PolicySpec(version="forged"))
    story.submit(region, lambda p: p.write(*key, genuine, principal=PRINCIPAL))
    story.replace(root, region)
    story.recover()

    assert key.read(leader_of(zone).state) == genuine


def test_a_domain_that_was_declared_with_a_voided_planned_key_can_be_created_again() -> None:
    story = Story()
    root, region, zone = story.fleet.controllers
    story.submit(region, partial(grant_key, child=zone))
    story.declare(zone, "lab", zone.domain)
    story.replace(root, region, voids_all=True)
    story.recover()
    assert leader_of(zone).state.authority.get_record("lab") is None

    story.declare(zone, "lab", zone.domain)
    story.recover()

    assert EXISTENCE.read(leader_of(root).state, "lab", "domains/lab")


@pytest.mark.parametrize("air_gapped", [(), (1, 2)])
@pytest.mark.parametrize("claim", ["parent", "parent at the zone", "controller", "record"])
def test_an_invented_id_collision_ends_with_the_replacement(claim: str, air_gapped: tuple[int, ...]) -> None:
    story = Story(*air_gapped)
    root, region, zone = story.fleet.controllers
    story.declare(zone, "rack", zone.domain)
    victim, link = (root, region) if claim in ("parent", "controller") else (zone, zone)
    if claim == "controller":
        grant = facts_pb2.KeyGrant(controller=root.name, domain="rack")
        story.forge(region, victim, Key("rack", f"controllers/{root.name}", KEY_GRANT), grant)
    elif claim == "record":
        story.disconnect(zone)
        collision = facts_pb2.NameCollision(given_up=True)
        story.forge(region, victim, collision_key(zone.domain, "domains/rack"), collision)
    else:
        record = authority_pb2.AuthorityRecord(domain="rack", parent=region.domain)
        story.forge(region, victim, Key("rack", "domains/rack", AUTHORITY), record)
    assert is_declined(leader_of(victim).state, link.domain, "rack")
    spec = node_pb2.NodeSpec(display_name="during the theft")
    story.submit(zone, lambda p: p.write("rack", NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    story.replace(root, region)
    story.reconnect(zone)
    story.wait()

    assert story.list_names(root, "rack") == {"during the theft"}


@pytest.mark.parametrize("air_gapped", [(), (1,)])
def test_a_genuine_id_collision_outlasts_a_replacement(air_gapped: tuple[int, ...]) -> None:
    story = Story(*air_gapped)
    root, region, zone = story.fleet.controllers
    story.disconnect(region)
    story.declare(zone, "rack", zone.domain)
    story.declare(root, "rack", region.domain)
    story.reconnect(region)
    spec = node_pb2.NodeSpec(display_name="of the root")
    story.submit(root, lambda p: p.write("rack", NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    story.replace(root, region)
    story.recover()

    assert is_declined(leader_of(root).state, region.domain, "rack")
    assert not story.list_names(region, "rack")


@pytest.mark.parametrize("is_revoked_by_root", [True, False])
def test_a_revocation_keeps_writes_in_a_duplicate_domain_only_if_its_author_has_them(is_revoked_by_root: bool) -> None:
    story = Story()
    root, region, zone = story.fleet.controllers
    story.disconnect(region)
    story.declare(zone, "rack", zone.domain)
    story.declare(root, "rack", root.domain)
    story.reconnect(region)
    spec = node_pb2.NodeSpec(display_name="of the zone")
    story.submit(zone, lambda p: p.write("rack", NODE, NODE_SPEC, spec, principal=PRINCIPAL))

    story.replace(root if is_revoked_by_root else region, zone)

    assert story.list_names(region, "rack") == (set() if is_revoked_by_root else {"of the zone"})


@pytest.mark.parametrize("air_gapped", [(), (2,)])
def test_a_childs_pruned_history_arrives_after_the_recovery(air_gapped: tuple[int, ...]) -> None:
    story = Story(*air_gapped)
    region, zone, backups = story.region, story.zone, story.fleet.backups
    story.disconnect(region, zone)
    for name in ("pruned", "kept"):
        story.rename_node(zone, name)
    state = leader_of(zone).state
    Retention(story.fleet).shorten(zone, state, 0, state.next_offset, lambda *_: True)
    backups.restore(region, backups.take(region), is_announced=True)
    story.reconnect(zone)
    assert not story.list_names(region, zone.domain)

    story.reconnect(region)

    assert story.list_names(story.root, zone.domain) == {"kept"}
    story.recover()


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_key_grant_behind_a_lost_transfer_needs_the_transfer_and_no_further_key(is_revoked: bool) -> None:
    story = Story()
    root, region, zone = story.fleet.controllers

    def revoke(proposal: Proposal) -> None:
        name, domain = zone.name, zone.domain
        record = decide_revocation(proposal.state, name, domain, "stolen", is_recovering=False)
        proposal.write(domain, f"controllers/{name}", STREAM_SEALED, record, principal=PRINCIPAL)

    def grant_in_lost_term(proposal: Proposal) -> None:
        with mock.patch.object(proposal.state.authority, "get_term", return_value=(1, 2, 1)):
            grant_key(proposal, zone)

    if is_revoked:
        story.submit(region, revoke)
    story.submit(region, grant_in_lost_term)
    replica = mock.Mock(state=leader_of(zone).state, signing_blocked="KEY_UNKNOWN")
    [item] = probe_signing_key.run(mock.Mock(replica=replica, domain=zone.domain, now_ms=0))
    assert item is not None
    assert f"transfer-authority {region.domain}" in item.next_step

    story.recover()

    assert leader_of(root).state.keys.count_keys(zone.name) == 2
    assert not leader_of(zone).proposal().signing_blocked
