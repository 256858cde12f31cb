"""A controller's state is known up to the time of its last applied event."""

import pytest

from controller.fleet.twin.progress import find_last_write_ms
from souverix.internal.v1 import event_pb2
from tests.support.fakes.memory_controller import child_controller, root_controller


def test_a_batch_that_a_revocation_cuts_is_dated_by_its_last_valid_event() -> None:
    root = root_controller()
    region = child_controller(root, "region-control", "region")
    zone = child_controller(region, "zone-control", "zone")
    region.now_ms += 60_000
    region.write_policy("region", "valid")
    valid_ms = root.now_ms = region.now_ms
    root.receive_from(region)
    region.now_ms += 60_000
    region.write_policy("region", "void")
    # A sender merges the batches of a backlog.
    valid_batch, void_batch = (commit.batches[0] for commit in region.commits[-2:])
    merged_batch = event_pb2.EventBatch()
    merged_batch.CopyFrom(valid_batch)
    merged_batch.events.extend(void_batch.events)
    merged_batch.signature.CopyFrom(void_batch.signature)
    zone.now_ms = region.now_ms
    zone.receive(region.name, merged_batch)

    root.revoke_controller(region.name)
    zone.receive_from(root)

    last_write_ms = find_last_write_ms(zone.replayed(), region.name, zone.now_ms)
    assert last_write_ms == pytest.approx(valid_ms, abs=1_000)
