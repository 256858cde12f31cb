from functools import partial

import pytest
from google.protobuf.message import Message

from federation.errors import InvalidWrite, NotFound, WrongState
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from federation.writes.transfers import (
    authority_key,
    find_pending_completions,
    find_pending_releases,
    plan_transfer,
    release_key,
)
from souverix.v1 import authority_pb2
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


def tree() -> tuple[MemoryController, MemoryController]:
    root = root_controller()
    return root, child_controller(root, "region-a-control", "region-a")


def begin(root: MemoryController, to: str, *, force: bool = False) -> authority_pb2.AuthorityRecord:
    record = plan_transfer(root.state, root.name, "region-a", to, force=force, reason="drill")
    root.submit(lambda p: p.write(*authority_key("region-a"), record, principal="user:op"))
    return record


def settle(controller: MemoryController) -> int:
    """Writes the pending records, and returns their number."""
    me, state = controller.name, controller.state
    due: list[tuple[Key, Message]] = [
        (release_key(release.domain), release) for release in find_pending_releases(state, me)
    ]
    due += [(authority_key(record.domain), record) for record in find_pending_completions(state, me)]
    for key, body in due:
        controller.submit(partial(_write, key=key, body=body))
    return len(due)


def _write(proposal: Proposal, key: Key, body: Message) -> None:
    proposal.write(*key, body, principal="controller:duty")


def test_each_side_writes_its_step_of_a_planned_transfer_once() -> None:
    root, region = tree()
    begin(root, root.name)
    assert settle(root) == 0
    assert settle(region) == 0
    region.receive_from(root)
    assert settle(region) == 1
    assert settle(region) == 0
    root.receive_from(region)
    assert settle(root) == 1
    assert settle(root) == 0
    record = root.state.authority.records["region-a"]
    assert (record.master_of_record, record.term, list(record.since)) == (root.name, 2, [1, 2])
    assert (record.next_master, record.forced, record.reason) == ("", False, "drill")


def test_forced_transfer_does_not_wait() -> None:
    root, _ = tree()
    record = begin(root, root.name, force=True)
    assert (record.master_of_record, record.term, record.forced) == (root.name, 2, True)
    assert settle(root) == 0


def test_cancelling_increments_the_term_and_preserves_the_tenure() -> None:
    root, region = tree()
    begin(root, root.name)
    region.receive_from(root)
    settle(region)
    record = begin(root, region.name)
    assert (record.term, list(record.since), record.next_master) == (2, [1, 1], "")
    root.receive_from(region)
    begin(root, root.name)
    assert find_pending_completions(root.state, root.name) == []


def test_transfer_from_the_parents_own_controller_completes_immediately() -> None:
    root, region = tree()
    begin(root, root.name, force=True)
    record = begin(root, region.name)
    assert (record.master_of_record, record.term, record.forced) == (region.name, 3, False)


def test_invalid_transfers_are_rejected() -> None:
    root, region = tree()
    zone = MemoryController("zone-control", "zone", root.root_signer)
    root.declare("zone", "region-a", zone)

    def ask(domain: str, to: str, *, force: bool = False, reason: str = "") -> None:
        plan_transfer(root.state, root.name, domain, to, force=force, reason=reason)

    with pytest.raises(WrongState, match="root"):
        ask("global", region.name)
    with pytest.raises(NotFound):
        ask("nowhere", region.name)
    with pytest.raises(NotFound):
        ask("region-a", "stranger")
    with pytest.raises(InvalidWrite, match="neither region-a nor one of its ancestors"):
        ask("region-a", zone.name)
    with pytest.raises(InvalidWrite, match="reason"):
        ask("region-a", root.name, force=True)
    with pytest.raises(WrongState, match="already"):
        ask("region-a", region.name)
    begin(root, root.name)
    with pytest.raises(WrongState, match=r"already waiting for .* to release"):
        ask("region-a", root.name)
