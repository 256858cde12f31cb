"""What a stolen region has given to its zone does not outlast the region's replacement."""

from __future__ import annotations

from unittest import mock

import pytest

from controller.pki.signing import Ed25519Signer
from federation.events.aspects import POLICY
from federation.events.codec import stream_from_message
from federation.events.identifiers import Identity
from federation.sync.divergence import DivergenceTracker
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.receipt import Receipt
from souverix.internal.v1 import sync_pb2
from tests.federation_fixture import ROOT, MemoryController, controller_below, root_controller


def replace(root: MemoryController, stolen: MemoryController) -> MemoryController:
    """Returns a new host that has received only the root's own events."""
    new_host = MemoryController(stolen.name, stolen.identity.domain, root.root_signer)
    root.expel(stolen.name)
    root.grant_key(stolen.name, new_host.signer.public_key)
    for run in (run for commit in root.commits for run in commit.runs):
        if run.stream.controller == root.name:
            new_host.receive(root.name, run)
    new_host.go_on()
    return new_host


def test_positions_are_compared_again_once_the_valid_fork_has_arrived() -> None:
    root = root_controller()
    stolen = controller_below(root, "region-control", "region")
    stolen.write_policy("region", "genuine")
    root.receive_from(stolen)
    region = replace(root, stolen)
    scope = LinkScope(region.state, "region", region.name, PeerRole.CHILD, "zone-control", "zone")
    stream = stream_from_message(stolen.commits[-1].runs[0].stream)
    forged_position = sync_pb2.StreamPosition(sequence=1, chain_hash=b"the thief's fork")
    first_session, second_session = DivergenceTracker(scope), DivergenceTracker(scope)

    first_session.record_position(stream, forged_position)
    assert not first_session.needs_new_comparison(tree_changed=False)
    region.receive(root.name, stolen.commits[-1].runs[0])
    second_session.record_position(stream, forged_position)

    assert first_session.needs_new_comparison(tree_changed=False)
    assert not second_session.needs_new_comparison(tree_changed=False)


@pytest.mark.parametrize("domain", [ROOT, "unknown"])
def test_revoked_key_starts_no_stream_in_the_new_generation(domain: str) -> None:
    root = root_controller()
    stolen = controller_below(root, "region-control", "region")
    incarnation = replace(root, stolen).identity.incarnation
    stolen.identity = Identity(stolen.name, "region", incarnation)
    with mock.patch("federation.writes.proposal.blocked_reason", return_value=""):
        stolen.write_policy(domain, "forged")

    receipt = root.submit(lambda p: p.receive(stolen.name, stolen.commits[-1].runs[0]))

    assert receipt is Receipt.QUARANTINED


def test_invented_key_occupies_no_stream_of_the_replacement_at_an_uninformed_zone() -> None:
    root = root_controller()
    stolen = controller_below(root, "region-control", "region")
    zone = controller_below(stolen, "zone-control", "zone")
    root.receive_from(stolen)
    region = replace(root, stolen)
    stolen.identity, stolen.signer = region.identity, Ed25519Signer.generate()
    with mock.patch("federation.writes.proposal.blocked_reason", return_value=""):
        stolen.write_policy("region", "forged")
    zone.submit(lambda p: p.receive(stolen.name, stolen.commits[-1].runs[0]))

    genuine = region.write_policy("region", "genuine")
    zone.receive_from(region)

    assert POLICY.read(zone.state, "region", genuine.subject) == genuine.body()
