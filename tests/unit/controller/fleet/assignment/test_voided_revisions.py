"""Tests when the root stops waiting for a revision that a revoked controller never sent."""

from controller.fleet.assignment.assigned import Assignments
from controller.fleet.revisions.history import read_policy_history
from controller.pki.signing import Ed25519Signer
from federation.events.aspects import NODE_ASSIGNMENT
from souverix.v1 import policy_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller
from tests.unit.controller.fleet.assignment.assigned_node import NODE, USER, V1, name_of
from tools.lab.policies import write_policy


def pin_new_revision(owner: MemoryController, zone: MemoryController, root: MemoryController) -> None:
    """The zone assigns a revision of the region's policy to its node. Only the assignment reaches the root."""
    spec = policy_pb2.PolicySpec(components=V1, strategy={})
    owner.submit(lambda p: write_policy(p, "region", "base", spec, principal=USER))
    revision = read_policy_history(owner.state, "region", "base").latest
    assert revision is not None
    record = NODE_ASSIGNMENT.message(
        pins={name_of("base", "region"): revision.id}, revision_times_ms={revision.id: revision.record.logical_time_ms}
    )
    zone.submit(lambda p: p.write("zone", NODE, NODE_ASSIGNMENT, record, principal=USER))
    root.receive(owner.name, zone.commits[-1].batches[0])


def is_waiting(root: MemoryController) -> bool:
    return "has not received revision" in Assignments(root.state, "zone").read_node(NODE).blocker


def test_the_root_waits_for_a_replacements_revision_but_not_for_a_voided_one() -> None:
    root = root_controller()
    region = child_controller(root, "region-control", "region")
    zone = child_controller(region, "zone-control", "zone")
    root.receive_from(region)
    backup_offset = len(region.commits)
    pin_new_revision(region, zone, root)
    assert is_waiting(root)

    root.now_ms += 60_000
    root.revoke_controller(region.name)
    assert not is_waiting(root)

    region.set_back(backup_offset)
    region.signer = Ed25519Signer.generate()
    root.grant_key(region.name, region.signer.public_key)
    assert not is_waiting(root)

    region.receive_from(root)
    region.start_next_incarnation()
    region.now_ms = root.now_ms + 60_000
    pin_new_revision(region, zone, root)
    assert is_waiting(root)
