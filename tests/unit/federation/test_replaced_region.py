"""What a stolen region has given to its zone does not outlast the region's replacement."""

from unittest import mock

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import POLICY
from federation.events.codec import stream_from_message
from federation.events.identifiers import Identity
from federation.sync.divergence import DivergenceTracker
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from federation.writes.receive import ReceiveResult
from federation.writes.repair import truncate
from souverix.internal.v1 import event_pb2, sync_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller
from tests.unit.federation.revoked_tree import ZONE, CompromisedTree
from tests.unit.federation.session_wire import connect_and_sync, policy_versions


def replace(root: MemoryController, stolen: MemoryController) -> MemoryController:
    """Returns a new host that has received only the root's own events."""
    new_host = MemoryController(stolen.name, stolen.identity.domain, root.root_signer)
    root.revoke_controller(stolen.name)
    root.grant_key(stolen.name, new_host.signer.public_key)
    for batch in (batch for commit in root.commits for batch in commit.batches):
        if batch.stream.controller == root.name:
            new_host.receive(root.name, batch)
    new_host.start_next_incarnation()
    return new_host


def sync(child: MemoryController, parent: MemoryController) -> None:
    """Runs a session, and another one if the child ends the first to receive batches that waited for a key."""
    if connect_and_sync(child, parent)[0].closed:
        connect_and_sync(child, parent)


def test_positions_are_compared_again_once_the_valid_fork_has_arrived() -> None:
    root = root_controller()
    stolen = child_controller(root, "region-control", "region")
    stolen.write_policy("region", "genuine")
    root.receive_from(stolen)
    region = replace(root, stolen)
    scope = LinkScope(region.state, "region", region.name, PeerRole.CHILD, "zone-control", "zone")
    stream = stream_from_message(stolen.commits[-1].batches[0].stream)
    forged_position = sync_pb2.StreamPosition(sequence=1, chain_hash=b"the thief's fork")
    first_session, second_session = DivergenceTracker(scope), DivergenceTracker(scope)

    first_session.record_position(stream, forged_position)
    assert not first_session.needs_new_comparison(tree_changed=False)
    region.receive(root.name, stolen.commits[-1].batches[0])
    second_session.record_position(stream, forged_position)

    assert first_session.needs_new_comparison(tree_changed=False)
    assert not second_session.needs_new_comparison(tree_changed=False)


@pytest.mark.parametrize("domain", [ROOT, "unknown"])
def test_revoked_key_starts_no_stream_in_the_new_generation(domain: str) -> None:
    root = root_controller()
    stolen = child_controller(root, "region-control", "region")
    incarnation = replace(root, stolen).identity.incarnation
    stolen.identity = Identity(stolen.name, "region", incarnation)
    with mock.patch("federation.writes.proposal.blocked_reason", return_value=""):
        stolen.write_policy(domain, "forged")

    result = root.submit(lambda p: p.receive(stolen.name, stolen.commits[-1].batches[0]))

    assert result is ReceiveResult.QUARANTINED


def test_invented_key_occupies_no_stream_of_the_replacement_at_an_uninformed_zone() -> None:
    root = root_controller()
    stolen = child_controller(root, "region-control", "region")
    zone = child_controller(stolen, "zone-control", "zone")
    root.receive_from(stolen)
    region = replace(root, stolen)
    stolen.identity, stolen.signer = region.identity, Ed25519Signer.generate()
    with mock.patch("federation.writes.proposal.blocked_reason", return_value=""):
        stolen.write_policy("region", "forged")
    zone.submit(lambda p: p.receive(stolen.name, stolen.commits[-1].batches[0]))

    genuine = region.write_policy("region", "genuine")
    zone.receive_from(region)

    assert POLICY.read(zone.state, "region", genuine.subject) == genuine.body()


@pytest.mark.parametrize("truncated_writer", ["root", "region"])
def test_a_zone_that_a_truncation_has_orphaned_keeps_the_replacements_streams_free(truncated_writer: str) -> None:
    tree = CompromisedTree()
    stolen, zone, domain = tree.region, tree.zone, tree.region.identity.domain
    writer = tree.root if truncated_writer == "root" else stolen
    ends = {stream: event_pb2.BatchSignature() for stream in writer.state.own_streams()}
    zone.submit(lambda p: truncate(p, ends, stolen.name))
    region = replace(tree.root, stolen)
    connect_and_sync(region, tree.root)
    stolen.identity, stolen.signer = region.identity, Ed25519Signer.generate()
    with mock.patch("federation.writes.proposal.blocked_reason", return_value=""):
        stolen.write_policy(domain, "forged")
    scope = LinkScope(zone.state, ZONE, zone.name, PeerRole.PARENT, stolen.name, domain)
    zone.submit(lambda p: receive_on_link(p, scope, stolen.commits[-1].batches[0]))

    region.write_policy(domain, "genuine")
    sync(zone, region)

    assert policy_versions(zone, domain) == {"genuine"}


def test_a_new_zone_receives_its_declaration_from_a_replaced_region() -> None:
    root = root_controller()
    region = replace(root, child_controller(root, "region-control", "region"))
    zone = MemoryController("zone-control", "zone", root.root_signer)
    region.declare("zone", "region", zone)

    sync(zone, region)

    assert "zone" in zone.state.authority.records
