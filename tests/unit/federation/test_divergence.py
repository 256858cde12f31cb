"""When a session must compare positions again."""

import pytest

from federation.sync.divergence import DivergenceTracker
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from souverix.internal.v1 import sync_pb2
from tests.support.fakes.memory_controller import ROOT, child_controller, root_controller


@pytest.mark.parametrize("is_lost", [True, False])
def test_new_root_controller_key_restarts_comparison_if_only_the_zone_has_its_events(is_lost: bool) -> None:
    root = root_controller()
    region = child_controller(root, "region-control", "region")
    zone = child_controller(region, "zone-control", "zone")
    root.change_key()
    backup = root.state.next_offset
    root.write_policy(ROOT, "v1")
    zone.receive_from(root)
    if is_lost:
        root.set_back(backup)
    scope = LinkScope(region.state, "region", region.name, PeerRole.CHILD, zone.name, "zone")
    divergence = DivergenceTracker(scope)
    for stream, stream_state in zone.state.streams.items():
        position = sync_pb2.StreamPosition(sequence=stream_state.received, chain_hash=stream_state.chain_hash)
        divergence.record_position(stream, position)
    assert not divergence.needs_new_comparison(tree_changed=False)

    region.receive_from(root)

    assert divergence.needs_new_comparison(tree_changed=False) == is_lost
