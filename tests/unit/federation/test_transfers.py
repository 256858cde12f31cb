from __future__ import annotations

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
    top = root_controller()
    return top, child_controller(top, "region-a-control", "region-a")


def begin(top: MemoryController, to: str, *, force: bool = False) -> authority_pb2.AuthorityRecord:
    record = plan_transfer(top.state, top.name, "region-a", to, force=force, reason="drill")
    top.submit(lambda p: p.write(*authority_key("region-a"), record, principal="user:op"))
    return record


def settle(controller: MemoryController) -> int:
    """Writes what is due; how much it was."""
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
    top, region = tree()
    begin(top, top.name)
    assert settle(top) == 0
    assert settle(region) == 0
    region.receive_from(top)
    assert settle(region) == 1
    assert settle(region) == 0
    top.receive_from(region)
    assert settle(top) == 1
    assert settle(top) == 0
    record = top.state.authority.records["region-a"]
    assert (record.master_of_record, record.term, list(record.since)) == (top.name, 2, [1, 2])
    assert (record.next_master, record.forced, record.reason) == ("", False, "drill")


def test_forced_transfer_does_not_wait() -> None:
    top, _ = tree()
    record = begin(top, top.name, force=True)
    assert (record.master_of_record, record.term, record.forced) == (top.name, 2, True)
    assert settle(top) == 0


def test_cancelling_increments_the_term_and_preserves_the_tenure() -> None:
    top, region = tree()
    begin(top, top.name)
    region.receive_from(top)
    settle(region)
    record = begin(top, region.name)
    assert (record.term, list(record.since), record.next_master) == (2, [1, 1], "")
    top.receive_from(region)
    begin(top, top.name)
    assert find_pending_completions(top.state, top.name) == []


def test_transfer_from_the_parents_own_controller_completes_immediately() -> None:
    top, region = tree()
    begin(top, top.name, force=True)
    record = begin(top, region.name)
    assert (record.master_of_record, record.term, record.forced) == (region.name, 3, False)


def test_invalid_transfers_are_rejected() -> None:
    top, region = tree()
    zone = MemoryController("zone-control", "zone", top.root_signer)
    top.declare("zone", "region-a", zone)

    def ask(domain: str, to: str, *, force: bool = False, reason: str = "") -> None:
        plan_transfer(top.state, top.name, domain, to, force=force, reason=reason)

    with pytest.raises(WrongState, match="root"):
        ask("global", region.name)
    with pytest.raises(NotFound):
        ask("nowhere", region.name)
    with pytest.raises(NotFound):
        ask("region-a", "stranger")
    with pytest.raises(InvalidWrite, match="neither region-a nor one of its ancestors"):
        ask("region-a", zone.name)
    with pytest.raises(InvalidWrite, match="reason"):
        ask("region-a", top.name, force=True)
    with pytest.raises(WrongState, match="already"):
        ask("region-a", region.name)
    begin(top, top.name)
    with pytest.raises(WrongState, match=r"already waiting for .* to release"):
        ask("region-a", top.name)
