"""Tests ID collisions on sync links, in bundles and across node moves."""

from functools import partial

import pytest

from controller.features.attention.checks.names import check_collision
from controller.features.rollouts.next_record import read_tree_view
from controller.features.rollouts.rollout import Rollout, read_rollout
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import NodePlacement, find_node_placement
from federation.events.aspects import EXISTENCE, JOB, KEY_GRANT, NODE_SPEC, PLACEMENT
from federation.events.codec import stream_to_message
from federation.events.identifiers import Key, Lane, Origin, StreamId
from federation.state.name_collisions import find_domains_with_collision, is_blocked_by_collision, is_declined
from federation.sync.bundles import BatchStatus, BundleChecker, stream_positions
from federation.sync.child_limits import ChildBudget, DataCategory
from federation.sync.link_scope import LinkScope
from federation.sync.name_claims import receive_on_link
from federation.sync.settings import PeerRole
from federation.writes.node_chains import find_pending_collisions, record_collisions
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import event_pb2, records_pb2, sync_pb2
from souverix.v1.child_limit_pb2 import ChildLimit
from souverix.v1.job_pb2 import JobSpec
from souverix.v1.rollout_pb2 import RolloutStrategy
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller
from tests.unit.federation.session_wire import (
    connect_and_sync,
    exchange_frames,
    open_session,
    policy_versions,
    write_node,
)

NODE = "nodes/gw-1"


@pytest.fixture
def a(root: MemoryController) -> MemoryController:
    return child_controller(root, "a-control", "a")


@pytest.fixture
def b(root: MemoryController) -> MemoryController:
    child = MemoryController("b-control", "b", root.root_signer)
    root.declare("b", ROOT, child)
    sync(child, root)
    return child


def sync(child: MemoryController, parent: MemoryController) -> None:
    """Runs a session, which must stay open and get in sync."""
    for side in connect_and_sync(child, parent):
        assert side.closed is None
        assert side.session.is_in_sync
        assert side.session.debt(side.now_ms).events == 0


def own_batches(controller: MemoryController) -> list[event_pb2.EventBatch]:
    batches = (batch for commit in controller.commits for batch in commit.batches)
    return [batch for batch in batches if batch.stream.controller == controller.name]


def declare_staging(controller: MemoryController, parent: str = "") -> None:
    controller.declare("staging", parent or controller.identity.domain)
    controller.write_policy("staging", f"of {controller.name}")
    write_node(controller, "staging")


def place(controller: MemoryController, **placement: object) -> None:
    domain = controller.identity.domain
    body = records_pb2.Placement(**{"domain": domain, "epoch": 1, **placement})
    controller.submit(lambda p: p.write(domain, NODE, PLACEMENT, body, principal="user:a"))


def move(controller: MemoryController, old: str, new: str) -> None:
    controller.submit(lambda p: move_node(p, NODE, old, new, principal="user:a"))


# Domains.


def test_first_claim_to_arrive_owns_the_id_regardless_of_timestamps(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    declare_staging(b)
    a.now_ms += 1_000
    declare_staging(a)
    sync(a, root)
    sync(b, root)
    assert policy_versions(root, "staging") == {"of a-control"}
    assert policy_versions(b, "staging") == {"of b-control"}
    assert find_domains_with_collision(b.replayed(), "domains/staging") == ("b",)
    assert not root.state.blocked


def test_losing_domain_detects_that_it_is_hidden_from_the_rollout_owner(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    def declare_and_transfer(proposal: Proposal) -> None:
        write = partial(proposal.write, principal="user:a")
        write(ROOT, "jobs/r", EXISTENCE, records_pb2.Existence(exists=True))
        write(ROOT, "jobs/r", JOB, JobSpec())
        for domain in ("a", "b"):
            record = plan_transfer(root.state, root.name, domain, root.name, force=True, reason="a test")
            write(*authority_key(domain), record)

    for region in (a, b):
        declare_staging(region)
        sync(region, root)
    root.submit(declare_and_transfer)
    unseen = []
    for region in (a, b):
        sync(region, root)
        rollout = read_rollout(region.state, DomainRollout("staging", ROOT, "jobs/r"))
        unseen.append(rollout and read_tree_view(region.state, rollout, ()).is_hidden_by_collision)
    assert unseen == [False, True]


def test_a_rollout_does_not_wait_for_a_domain_that_is_hidden_from_its_master_of_record(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    rollout = Rollout(DomainRollout("b", ROOT, "policies/p"), RolloutStrategy(), "1", "1")
    before = len(root.commits)
    root.declare("staging", "b")
    sync(b, root)
    assert read_tree_view(b.state, rollout, ()).unreported_children == ["staging"]

    root.set_back(before)
    root.continue_after_incarnation("1")
    declare_staging(a)
    sync(a, root)
    sync(b, root)

    assert is_declined(b.state, "b", "staging")
    assert not read_tree_view(b.state, rollout, ()).unreported_children


def test_collision_outcome_survives_data_loss_at_the_ancestor(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    before = len(root.commits)
    for region in (a, b):
        declare_staging(region)
        sync(region, root)
    root.set_back(before)
    root.continue_after_incarnation("1")
    sync(b, root)
    sync(a, root)
    assert policy_versions(root, "staging") == {"of a-control"}


def test_two_claims_are_not_decided_in_one_commit(root: MemoryController, a: MemoryController) -> None:
    a.declare("staging", "a")
    scope = LinkScope(root.state, ROOT, root.name, PeerRole.CHILD, a.name, "a")
    [batch] = own_batches(a)
    assert root.submit(lambda p: (receive_on_link(p, scope, batch), p.is_full)) == (ReceiveResult.ACCEPTED, True)


def test_collision_is_recorded_although_its_first_proposal_was_discarded(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    root.declare("staging", "b")
    a.declare("staging", "a")
    scope = LinkScope(root.state, ROOT, root.name, PeerRole.CHILD, a.name, "a")
    receive = partial(receive_on_link, scope=scope, batch=own_batches(a)[0])
    receive(Proposal(root.state, root.identity, root.clock, root.signer, root.now_ms))

    root.submit(receive)

    assert is_declined(root.state, "a", "staging")


def test_already_stored_losing_claim_is_not_forwarded(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    declare_staging(a)
    sync(a, root)
    declare_staging(b)
    root.receive_from(b)
    sync(b, root)
    sync(a, root)
    assert root.state.blocked
    assert all(is_blocked_by_collision(root.state, stream) for stream in root.state.blocked)
    assert not a.state.blocked


def test_id_assigned_on_both_sides_of_a_link_is_declined_in_both_directions(
    root: MemoryController, b: MemoryController
) -> None:
    b.declare("group", "b")
    declare_staging(b, "group")
    declare_staging(root, "b")
    sync(b, root)
    for end in (root, b):
        assert policy_versions(end, "staging") == {f"of {end.name}"}
        assert len(end.state.siblings(Key("staging", "nodes/n1", NODE_SPEC))) == 1
        own = end.identity.domain
        assert check_collision(end.state, own, "b", "domains/staging").conditions


def test_reports_of_a_new_domain_do_not_overtake_its_throttled_declaration(
    root: MemoryController, b: MemoryController
) -> None:
    budget = ChildBudget(lambda: ChildLimit(events_per_day=10), {}, root.now_ms)
    budget.charge(DataCategory.RECORDS, 10, 0)
    declare_staging(b)
    connect_and_sync(b, root, {"get_budget": lambda _: budget})
    assert not any(stream.domain == "staging" for stream in root.state.streams)


def test_bundle_is_imported_without_its_losing_claim(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    declare_staging(a)
    sync(a, root)
    declare_staging(b)
    b.write_policy("b", "after")
    scope = LinkScope(root.state, ROOT, root.name, PeerRole.CHILD, b.name, "b")
    follower, batches = BundleChecker(scope), own_batches(b)
    assert {follower.classify(batch) for batch in batches} == {BatchStatus.DECLINED, BatchStatus.NEW}
    assert follower.has_new_collision
    root.submit(lambda p: [receive_on_link(p, scope, batch) for batch in batches])
    assert policy_versions(root, "b") == {"after"}
    assert is_declined(root.state, "b", "staging")
    assert all(position.stream.domain != "staging" for position in stream_positions(root.state, scope.is_accepted))


def test_key_for_an_upstream_controller_id_is_declined(root: MemoryController, b: MemoryController) -> None:
    b.declare("zone", "b")
    sync(b, root)
    grant = records_pb2.KeyGrant(
        controller=root.name, domain="zone", key_id=b.signer.key_id, public_key=b.signer.public_key
    )
    b.submit(lambda p: p.write("zone", "controllers/x", KEY_GRANT, grant, principal="user:a"))
    sync(b, root)
    assert not root.state.keys.has_key(root.name, b.signer.key_id)


def test_stored_stream_count_never_closes_a_session(
    root: MemoryController, b: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("federation.sync.session.MAX_STREAMS", 2)
    for number in range(5):
        b.declare(f"d{number}", "b")
    sync(b, root)
    assert len(root.state.authority.list_children("b")) == 5
    monkeypatch.setattr("federation.sync.intake.MAX_STREAMS", 2)
    for number in range(5):
        b.write_policy(f"d{number}", "later")
    sync(b, root)
    assert policy_versions(root, "d4") == {"later"}


def test_position_for_the_local_id_in_an_unknown_domain_does_not_close_the_session(
    root: MemoryController, b: MemoryController
) -> None:
    child_end, parent_end = open_session(b, root)
    frame = sync_pb2.Frame.FromString(child_end.outgoing.popleft())
    stream = stream_to_message(StreamId("zone", Origin(root.name, "1"), Lane.CONTROL))
    frame.hello.positions.positions.add(stream=stream, sequence=3, chain_hash=bytes(32))
    parent_end.take(frame)
    exchange_frames(child_end, parent_end)
    assert (parent_end.closed, parent_end.live) == (None, 1)


def test_pending_streams_of_one_child_do_not_block_other_children(
    root: MemoryController, a: MemoryController, b: MemoryController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("federation.writes.receive.MAX_BLOCKED_STREAMS", 1)
    write_node(a, "nowhere")
    root.receive_from(a)
    b.write_policy("b", "first")
    sync(b, root)
    assert policy_versions(root, "b") == {"first"}


# Nodes.


def test_earlier_timestamp_or_higher_epoch_cannot_take_over_a_node(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    place(a, epoch=9, moved_from_domain="b")
    b.now_ms += 1_000
    place(b)
    sync(b, root)
    sync(a, root)
    assert find_node_placement(root.state, NODE) == NodePlacement("b", 1)
    root.submit(lambda p: record_collisions(p, NODE))
    assert find_domains_with_collision(root.state, NODE) == ("a",)
    assert not find_pending_collisions(root.state, NODE)


def test_loser_does_not_get_the_id_while_the_owner_is_not_visible(
    root: MemoryController, a: MemoryController, b: MemoryController
) -> None:
    for region in (b, a):
        place(region)
        sync(region, root)
    root.submit(lambda p: record_collisions(p, NODE))
    for region in (a, b):
        declare_staging(region)
    move(b, "b", "staging")
    sync(a, root)
    sync(b, root)
    assert find_node_placement(root.state, NODE) is None


def test_upstream_controller_follows_the_nearest_common_ancestors_decision(
    root: MemoryController, b: MemoryController
) -> None:
    first, second = (child_controller(b, f"z{n}-control", f"z{n}") for n in (1, 2))
    sync(b, root)
    for zone in (first, second):
        place(zone)
        sync(zone, b)
    for batch in (*own_batches(second), *own_batches(first)):
        root.receive(b.name, batch)
    assert find_node_placement(root.state, NODE) == NodePlacement("z2", 1)
    assert not find_pending_collisions(root.state, NODE)
    b.submit(lambda p: record_collisions(p, NODE))
    sync(b, root)
    assert find_node_placement(root.state, NODE) == NodePlacement("z1", 1)


def test_reordered_moves_are_not_a_collision(root: MemoryController, a: MemoryController, b: MemoryController) -> None:
    place(b)
    sync(b, root)
    b.declare("inner", "b")
    move(b, "b", "inner")
    for batch in own_batches(b):
        if batch.stream.domain == "inner":
            root.receive(b.name, batch)
    move(root, "inner", "a")
    assert not find_pending_collisions(root.state, NODE)
    sync(b, root)
    assert find_node_placement(root.state, NODE) == NodePlacement("a", 3)
