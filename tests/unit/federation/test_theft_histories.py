"""Histories in which a thief disturbs a join or a key change, and the controllers recover after the revocation."""

from copy import copy
from functools import partial
from unittest import mock

import pytest

from controller.features.attention.probes.grants import probe_signing_key
from federation.events.aspects import AUTHORITY
from federation.events.identifiers import Lane, StreamId
from federation.state.name_collisions import is_declined
from federation.state.retirement import retirement_key
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from federation.writes.domains import DomainDeclaration, attach_controller
from federation.writes.pending_records import iter_pending_drop_records
from federation.writes.repair import truncate
from souverix.v1 import authority_pb2, controller_pb2, domain_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.revoked_tree import batches_of, write_batch_decision
from tests.unit.federation.session_wire import (
    SessionEnd,
    connect_and_sync,
    exchange_frames,
    open_session,
    policy_versions,
)

#: The number of sessions in which a link must have finished its repairs.
MAX_SESSIONS = 5


@pytest.fixture
def region(root: MemoryController) -> MemoryController:
    return child_controller(root, "region-control", "region")


def steal(controller: MemoryController) -> MemoryController:
    """Returns a host with a copy of a controller's log and key."""
    thief = copy(controller)
    thief.commits = list(controller.commits)
    thief.set_back(len(thief.commits))
    return thief


def replace(root: MemoryController, stolen: MemoryController) -> MemoryController:
    """Revokes a controller, and returns a new host with an empty log."""
    new_host = MemoryController(stolen.name, stolen.identity.domain, root.root_signer)
    root.revoke_controller(stolen.name)
    root.grant_key(stolen.name, new_host.signer.public_key)
    new_host.start_incarnation(max(root.state.keys.list_generations(stolen.name)))
    return new_host


def join(parent: MemoryController, child: MemoryController) -> None:
    """Gives a declared domain its controller. The controller receives nothing yet."""
    declaration = DomainDeclaration(
        child.identity.domain,
        domain_pb2.DomainSpec(parent=parent.identity.domain),
        master_of_record=child.name,
        level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
        controller=child.name,
        public_key=child.signer.public_key,
    )
    parent.submit(lambda p: attach_controller(partial(p.write, principal="user:a"), p.state.authority, declaration, ()))


def repair(end: SessionEnd) -> None:
    """Truncates the forks that a session's comparison has found in the local log."""
    if found := end.comparison:
        end.controller.submit(lambda p: truncate(p, found.local_truncations, end.session.peer, found.adopted_offset))


def sync(child: MemoryController, parent: MemoryController) -> None:
    """Reconnects, and repairs forks, until a session stays open."""
    for _ in range(MAX_SESSIONS):
        ends = connect_and_sync(child, parent)
        for end in ends:
            repair(end)
        # A rebuild replaces the state, and ends the session.
        if all(end.closed is None and end.session.scope.state is end.controller.state for end in ends):
            return
    raise AssertionError(f"all {MAX_SESSIONS} sessions between {child.name} and {parent.name} have ended")


def get_signing_blocked(controller: MemoryController) -> str:
    return controller.submit(lambda proposal: proposal.signing_blocked)


def test_a_new_zone_replaces_a_short_fork_that_took_the_place_of_its_declaration(
    root: MemoryController, region: MemoryController
) -> None:
    zone, thief = MemoryController("zone-control", "zone", root.root_signer), steal(region)
    region.declare("zone", "region", zone)
    region.write_policy("zone", "genuine")
    root.receive_from(region)
    thief.write_policy("zone", "forged")
    zone.receive_from(thief)
    assert zone.state.streams[StreamId("zone", thief.identity.origin, Lane.CONTROL)].waiting_reason == "DOMAIN_UNKNOWN"

    replacement = replace(root, region)
    sync(replacement, root)
    sync(zone, replacement)

    assert policy_versions(zone, "zone") == {"genuine"}
    assert not get_signing_blocked(zone)


def test_a_new_zone_that_received_its_retirement_instead_of_its_join_recovers(
    root: MemoryController, region: MemoryController
) -> None:
    zone = MemoryController("zone-control", "zone", root.root_signer)
    region.declare("zone", "region")
    thief = steal(region)
    join(region, zone)
    root.receive_from(region)
    thief.submit(lambda p: p.write(*retirement_key("zone"), authority_pb2.Retirement(domain="zone"), principal="thief"))
    zone.receive_from(thief)
    assert "zone" in zone.state.authority.retired

    replacement = replace(root, region)
    sync(replacement, root)
    sync(zone, replacement)

    assert not zone.state.authority.retired
    assert not get_signing_blocked(zone)


def test_a_new_site_that_received_its_parents_retirement_instead_of_its_join_recovers(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "zone-control", "zone")
    site = MemoryController("site-control", "site", root.root_signer)
    zone.declare("site", "zone", site)
    root.receive_from(region)
    thief = steal(region)
    thief.submit(lambda p: p.write(*retirement_key("zone"), authority_pb2.Retirement(domain="zone"), principal="thief"))
    site.receive_from(thief)
    assert "zone" in site.state.authority.retired

    replacement = replace(root, region)
    sync(replacement, root)
    sync(zone, replacement)
    # A commit that precedes the revocation does not end the session either.
    site_end, zone_end = open_session(site, zone)
    site_end.holds_ingests = True
    exchange_frames(site_end, zone_end)
    site_end.wake()
    assert site_end.closed is None
    sync(site, zone)

    assert not site.state.authority.retired
    assert not get_signing_blocked(site)


def test_events_are_reported_if_the_repair_of_a_revoked_stream_drops_their_key_grant(
    root: MemoryController, region: MemoryController
) -> None:
    zone = MemoryController("zone-control", "zone", root.root_signer)
    region.declare("zone", "region")
    thief = steal(region)
    for version in ("first", "second"):
        thief.write_policy("zone", version)
    root.receive_from(thief)
    join(region, zone)
    zone.receive_from(region)
    site = child_controller(zone, "site-control", "site")
    site.write_policy("site", "honest", request_id="of the site")
    zone.receive_from(site)

    # The revocation keeps the thief's fork, which is the only one that the root has.
    replacement = replace(root, region)
    sync(replacement, root)
    sync(zone, replacement)

    assert not zone.state.keys.has_key(zone.name, zone.signer.key_id)
    for state in (zone.state, zone.replayed()):
        records = iter_pending_drop_records(state, "zone")
        assert "of the site" in {event.request_id for _, record in records for event in record.events}


def test_the_root_reports_the_dependents_of_a_dropped_key_grant_in_the_domain_of_its_writer(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "zone-control", "zone")
    zone.declare("site", "zone")
    region.receive_from(zone)
    backup_offset, thief = len(region.commits), steal(zone)
    site = MemoryController("site-control", "site", root.root_signer)
    join(zone, site)
    site.receive_from(zone)
    site.declare("rack", "site")
    for parent, child in ((zone, site), (region, zone), (root, region)):
        parent.receive_from(child)

    # The region loses the site's join, and so its revocation keeps the thief's fork.
    region.set_back(backup_offset)
    thief.write_policy("site", "forged")
    region.receive_from(thief)
    region.revoke_controller(zone.name)
    sync(region, root)

    # A record in the root domain would be replicated to all other regions.
    domains = {record.domain: key.domain for key, record in iter_pending_drop_records(root.state, ROOT)}
    assert domains["rack"] == "zone"


def test_a_replacement_reconnects_when_a_collision_that_prevented_an_acknowledgement_expires(
    root: MemoryController, region: MemoryController
) -> None:
    first_commits = list(root.commits)
    region.declare("zone", "region")
    root.receive_from(region)
    thief = steal(region)
    claim = authority_pb2.AuthorityRecord(domain="zone", parent=ROOT)
    thief.continue_after_incarnation(thief.identity.incarnation)
    thief.submit(lambda p: p.write("zone", "domains/zone", AUTHORITY, claim, principal="thief"))
    scope = LinkScope(root.state, ROOT, root.name, PeerRole.CHILD, thief.name, "region")
    root.submit(lambda p: receive_on_link(p, scope, thief.commits[-1].batches[0]))
    assert is_declined(root.state, "region", "zone")
    commit_count = len(root.commits) - len(first_commits)
    replacement = replace(root, region)
    # Otherwise, the session would restart anyway, for the batches that had to wait for the former key.
    for commit in first_commits:
        replacement.receive(root.name, commit.batches[0])

    # The first frame has the zone's events and the collision record. The key grant in the second expires the record.
    child_end, parent_end = open_session(replacement, root)
    parent_end.commits_a_reading = commit_count
    exchange_frames(child_end, parent_end)

    assert not is_declined(replacement.state, "region", "zone")
    assert parent_end.session.debt(root.now_ms).events
    assert child_end.closed is not None
    assert all(side.session.is_in_sync for side in connect_and_sync(replacement, root))


def test_a_key_grant_that_a_voided_key_has_signed_needs_an_acceptance_and_no_replacement(
    root: MemoryController, region: MemoryController
) -> None:
    zone = child_controller(region, "zone-control", "zone")
    site = child_controller(zone, "site-control", "site")
    root.receive_from(region)
    zone.change_key(region)
    site.change_key(zone)
    grant = batches_of(zone)[-1]

    # The root has not received the grant of the zone's new key, so the revocation voids that grant.
    root.revoke_controller(region.name)
    site.receive_from(root)

    replica = mock.Mock(state=site.state, identity=site.identity, signing_blocked=get_signing_blocked(site))
    [item] = probe_signing_key.run(mock.Mock(replica=replica, domain="site", now_ms=0))
    assert item is not None
    assert item.next_step == "souverixctl get unapplied-batches --domain site"

    for batch in batches_of(zone):
        root.receive(region.name, batch)
    write_batch_decision(root, grant, controller_pb2.BATCH_DECISION_ACCEPT)
    site.receive_from(root)
    assert not get_signing_blocked(site)
