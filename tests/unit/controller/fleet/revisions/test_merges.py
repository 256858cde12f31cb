"""Concurrent edits reach the nodes as one merge revision, and no node gets a revision that has lost a change."""

from functools import partial
from itertools import pairwise
from typing import Any

import pytest

from controller.fleet.assignment.rules import choose_rollback
from controller.fleet.revisions.edits import EARLIER_REVISIONS
from controller.fleet.revisions.history import read_revision
from controller.fleet.revisions.merges import is_merge_due, why_unmerged, write_merge
from controller.fleet.revisions.revision import Revision
from controller.fleet.rollouts.controls import undo_target
from federation.errors import WrongState
from federation.events.aspects import POLICY
from federation.events.features import list_event_features
from federation.events.identifiers import Key
from federation.rules.streams import get_own_stream
from federation.state.timestamp_caps import cap_key, caps_for_future_events
from federation.writes.lost_changes import write_deletion_conflicts
from federation.writes.stream_revocation import last_valid_position, streams_in_subtree
from souverix.v1.domain_pb2 import CONFLICT_STRATEGY_LAST_WRITE_WINS as LAST_WRITE_WINS
from souverix.v1.policy_pb2 import PolicySpec
from tests.support.fakes.memory_controller import ROOT, START_MS, child_controller, root_controller
from tests.unit.controller.fleet.revisions.policy_editor import OWNER, PolicyEditor
from tools.lab.policies import write_policy

STAGED: dict[str, Any] = {"strategy": {}}
REVIEWED: dict[str, Any] = {"strategy": {"needs_approval": True}}
SPEC_KEY = Key(OWNER, "policies/p", POLICY)


class Sides:
    """A line of four controllers that stamp their writes. `owner` is the master-of-record, and `zone` is its child."""

    def __init__(self) -> None:
        root = root_controller()
        middle = child_controller(root, "middle-control", "middle")
        owner = child_controller(middle, "region-control", OWNER)
        zone = child_controller(owner, "zone-control", "zone")
        self.all = self.root, self.middle, self.owner, self.zone = [
            PolicyEditor(c) for c in (root, middle, owner, zone)
        ]
        owner.set_strategy(OWNER, LAST_WRITE_WINS)
        for editor in self.all:
            editor.controller.may_stamp = True
        self.sync()

    def start(self, **fields: Any) -> str:
        """Creates the policy everywhere, as an approved and stable revision."""
        spec = PolicySpec(components={"app": {"configuration": {"a": 0, "b": 0, "c": 0}}}, **fields)
        revision = self.write(self.owner, spec)
        if spec.strategy.needs_approval:
            self.owner.control("APPROVE")
        self.owner.promote(revision)
        self.sync()
        return revision

    def write(self, editor: PolicyEditor, spec: PolicySpec | None) -> str:
        """Writes the policy, later than all previous writes."""
        for other in self.all:
            other.controller.now_ms += 1000
        options = {"principal": f"user:{editor.domain}", "unconfirmed": editor is not self.owner}
        return editor.controller.submit(partial(write_policy, owner=OWNER, policy="p", spec=spec, **options))

    def edit(self, editor: PolicyEditor, **values: int) -> str:
        """Sets configuration keys, and returns the latest revision ID."""
        spec = read_spec(editor)
        spec.components["app"].configuration.update(values)
        return self.write(editor, spec)

    def diverge(self) -> tuple[str, str]:
        """Sets `a` at the owner, and then `b` at the root. Returns the two revision IDs."""
        return self.edit(self.owner, a=1), self.edit(self.root, b=1)

    def sync(self) -> None:
        """Replicates the policy's domain along the line, in both directions."""
        links = list(pairwise(self.all))
        for parent, child in reversed(links):
            parent.controller.receive_from(child.controller)
        for parent, child in links:
            child.controller.receive_from(parent.controller)

    def merge(self) -> Revision:
        """Replicates the edits, and then their merge revision."""
        self.sync()
        assert write_due_merge(self.owner)
        self.sync()
        assert not is_merge_due(self.owner.controller.state, OWNER, "p")
        return self.owner.history.revisions[0]


def read_spec(editor: PolicyEditor) -> PolicySpec:
    return SPEC_KEY.require(editor.controller.state)


def write_due_merge(editor: PolicyEditor) -> bool:
    """Does what the leader's reconciler does, and returns whether it wrote anything."""
    commit_count = len(editor.controller.commits)
    editor.controller.submit(partial(write_merge, owner=OWNER, policy="p"))
    return len(editor.controller.commits) > commit_count


def changes_in(revision: Revision | None) -> dict[str, int]:
    """Returns the configuration keys of a revision that differ from those of the first revision."""
    assert revision is not None
    return {key: value for key, value in revision.spec.components["app"].configuration.items() if value}


def receive_origin(editor: PolicyEditor, source: PolicyEditor) -> None:
    """Receives only the events that `source` has written itself, as if the other streams were delayed."""
    for commit in source.controller.commits:
        for batch in commit.batches:
            if batch.stream.controller == source.controller.name:
                editor.controller.receive(source.controller.name, batch)


@pytest.fixture
def sides() -> Sides:
    return Sides()


@pytest.mark.parametrize("fields", [{}, STAGED])
def test_only_the_master_of_record_merges_and_the_spec_stays(sides: Sides, fields: dict[str, Any]) -> None:
    base = sides.start(**fields)
    local, remote = sides.diverge()
    sides.sync()
    siblings = sides.owner.controller.state.siblings(SPEC_KEY)
    for editor in sides.all:
        assert (editor.ids("current"), editor.history.awaits_merge) == ([local], True)
        assert is_merge_due(editor.controller.state, OWNER, "p") == (editor is sides.owner)
    assert sides.zone.history.target.is_paused == bool(fields)

    merge = sides.merge()

    assert (changes_in(merge), sorted(merge.parents)) == ({"a": 1, "b": 1}, sorted([local, remote]))
    assert sides.owner.controller.state.siblings(SPEC_KEY) == siblings
    for editor in sides.all:
        assert editor.order == [merge.id, local, remote, base]
        assert editor.ids("target", "stable") == [merge.id, base if fields else merge.id]
        assert not editor.history.target.is_paused


def test_a_merge_uses_nothing_that_the_first_release_lacks(sides: Sides) -> None:
    sides.start(**STAGED)
    sides.diverge()
    sides.merge()
    state = sides.owner.controller.state
    subjects = state.iter_subjects(OWNER, "revisions")
    writes = [write for subject in subjects for values in state.table.peek(OWNER, subject).values() for write in values]
    assert len(writes) > 5
    assert [feature for write in writes for feature in list_event_features(write)] == []


def test_a_controller_keeps_its_nodes_on_the_side_that_it_received_first(sides: Sides) -> None:
    sides.start()
    local, remote = sides.diverge()
    receive_origin(sides.zone, sides.root)
    assert sides.zone.ids("baseline") == [remote]
    receive_origin(sides.zone, sides.owner)
    sides.edit(sides.root, c=1)
    sides.sync()
    assert (sides.zone.ids("baseline"), sides.owner.ids("baseline")) == ([remote], [local])
    assert [sides.merge().id] == sides.zone.ids("baseline")


def test_an_edit_that_waited_for_a_cited_event_does_not_count_as_first(sides: Sides) -> None:
    sides.start()
    sides.edit(sides.root)
    receive_origin(sides.middle, sides.root)
    sides.edit(sides.middle, b=1)
    receive_origin(sides.owner, sides.middle)
    local = sides.edit(sides.owner, a=1)
    sides.sync()
    assert sides.owner.ids("baseline") == [local]


def test_a_merge_revision_waits_for_its_parents(sides: Sides) -> None:
    sides.start()
    local, _ = sides.diverge()
    receive_origin(sides.owner, sides.root)
    assert write_due_merge(sides.owner)
    receive_origin(sides.zone, sides.owner)
    assert sides.zone.ids("baseline") == [local]
    receive_origin(sides.zone, sides.root)
    assert changes_in(sides.zone.history.baseline) == {"a": 1, "b": 1}


def test_a_side_that_has_pruned_the_common_revisions_is_still_kept(sides: Sides) -> None:
    sides.start()
    sides.edit(sides.root, b=1)
    local = [sides.edit(sides.owner, a=value) for value in range(1, EARLIER_REVISIONS + 5)][-1]
    sides.sync()
    assert sides.owner.ids("baseline") == [local]
    assert changes_in(sides.merge()) == {"a": EARLIER_REVISIONS + 4, "b": 1}


def test_pruning_keeps_the_other_branch_that_some_nodes_run(sides: Sides) -> None:
    sides.start()
    remote = sides.edit(sides.root, b=1)
    receive_origin(sides.zone, sides.root)
    for value in range(1, EARLIER_REVISIONS + 5):
        sides.edit(sides.owner, a=value)
    spec = read_spec(sides.root)
    spec.strategy.needs_approval = True
    sides.write(sides.root, spec)
    assert not sides.merge().is_approved
    assert sides.zone.ids("baseline") == [remote]


@pytest.mark.parametrize("label", ["", "other"])
def test_a_side_without_a_revision_needs_no_merge(sides: Sides, label: str) -> None:
    sides.start(**STAGED)
    remote = sides.edit(sides.root, b=1)
    spec = read_spec(sides.owner)
    spec.display_name = label
    sides.write(sides.owner, spec)
    sides.sync()
    assert not write_due_merge(sides.owner)
    assert sides.owner.ids("latest", "target") == [remote, remote]
    assert not sides.owner.history.target.is_paused


def test_a_field_conflict_is_merged_again_when_a_cap_changes_the_winner(sides: Sides) -> None:
    sides.start()
    spec = read_spec(sides.root)
    spec.components["app"].configuration.update({"a": 2, "b": 1})
    sides.root.controller.now_ms += 3_600_000
    sides.write(sides.root, spec)
    sides.edit(sides.owner, a=1)
    first = sides.merge()
    assert changes_in(first) == {"a": 2, "b": 1}

    root = sides.root.controller
    stream = get_own_stream(OWNER, root.identity.origin, POLICY)
    [(_, cap)] = caps_for_future_events({stream: root.state.streams[stream]}, START_MS)
    root.submit(lambda proposal: proposal.write(*cap_key(OWNER, cap), cap, principal="controller:root"))

    second = sides.merge()
    assert (changes_in(second), second.parents) == ({"a": 1, "b": 1}, [first.id])


@pytest.mark.parametrize("is_first", [True, False])
def test_an_edit_of_the_current_value_writes_the_same_merge_revision(sides: Sides, is_first: bool) -> None:
    base = sides.start(**STAGED)
    local, remote = sides.diverge()
    sides.sync()
    merge_id = sides.edit(sides.root)
    if is_first:
        sides.sync()
    assert write_due_merge(sides.owner) != is_first
    sides.sync()
    assert not write_due_merge(sides.owner)
    assert sides.zone.order == [merge_id, local, remote, base]
    assert sides.zone.history.latest.is_merge


@pytest.mark.parametrize("is_concurrent", [True, False])
def test_an_edit_that_has_seen_both_sides_replaces_the_merge(sides: Sides, is_concurrent: bool) -> None:
    sides.start(**STAGED)
    local, _ = sides.diverge()
    sides.sync()
    spec = read_spec(sides.root)
    spec.components["app"].configuration["c"] = 1
    spec.strategy.needs_approval = True
    edit = sides.write(sides.root, spec)
    if is_concurrent:
        assert write_due_merge(sides.owner)
    sides.sync()
    assert not write_due_merge(sides.owner)
    assert changes_in(sides.zone.history.current) == ({"a": 1, "b": 1} if is_concurrent else {"a": 1})
    assert (sides.zone.ids("current") == [local]) == (not is_concurrent) == sides.zone.history.target.is_paused
    sides.owner.control("APPROVE")
    assert sides.owner.ids("target") == [edit]
    assert changes_in(sides.owner.history.target) == {"a": 1, "b": 1, "c": 1}


def test_an_edit_that_has_seen_one_side_is_merged_with_the_merge_revision(sides: Sides) -> None:
    sides.start()
    sides.diverge()
    receive_origin(sides.owner, sides.root)
    assert write_due_merge(sides.owner)
    [first], later = sides.owner.ids("latest"), sides.edit(sides.root, c=1)
    sides.sync()
    assert sides.owner.ids("baseline") == [first]
    merge = sides.merge()
    assert (changes_in(merge), set(merge.parents)) == ({"a": 1, "b": 1, "c": 1}, {first, later})


def test_a_void_parent_drops_the_merge_and_the_other_sides_merge_again(sides: Sides) -> None:
    base = sides.start()
    state, thief = sides.root.controller.state, sides.middle.controller.name
    streams = streams_in_subtree(state, thief, "middle")
    positions = {stream: last_valid_position(state.streams[stream]) for stream in streams}
    stolen = sides.edit(sides.middle, c=1)
    local, remote = sides.diverge()
    first = sides.merge()
    assert (changes_in(first), len(first.parents)) == ({"a": 1, "b": 1, "c": 1}, 3)

    sides.root.controller.revoke_controller(thief, positions)
    receive_origin(sides.owner, sides.root)

    history = sides.owner.history
    assert (sides.owner.order, sides.owner.ids("baseline")) == ([local, remote, base], [local])
    assert not any(read_revision(sides.owner.controller.state, history, name) for name in (first.id, stolen))
    assert write_due_merge(sides.owner)
    assert changes_in(sides.owner.history.baseline) == {"a": 1, "b": 1}


def test_a_merge_needs_approval_until_all_parents_have_one(sides: Sides) -> None:
    sides.start(**REVIEWED)
    local, _ = sides.diverge()
    sides.owner.control("APPROVE")
    receive_origin(sides.owner, sides.root)
    sides.root.control("APPROVE")
    assert write_due_merge(sides.owner)
    history = sides.owner.history
    assert (history.awaits_approval, history.current.id, history.target.is_paused) == (True, local, True)
    assert {f"user:{ROOT}", f"user:{OWNER}"} <= history.authors

    merge = sides.merge()

    assert (sides.zone.ids("target"), sides.zone.history.awaits_approval) == ([merge.id], False)


@pytest.mark.parametrize("approves_local", [True, False])
def test_the_approval_of_the_other_side_does_not_release_it(sides: Sides, approves_local: bool) -> None:
    base = sides.start(**REVIEWED)
    sides.diverge()
    sides.root.control("APPROVE")
    if approves_local:
        sides.owner.control("APPROVE")
    merge = sides.merge()
    assert sides.zone.ids("current") == [merge.id if approves_local else base]


@pytest.mark.parametrize("side", ["root", "owner"])
def test_a_merge_inherits_a_pause_until_it_is_resumed(sides: Sides, side: str) -> None:
    sides.start(**STAGED)
    local, _ = sides.diverge()
    if side == "root":
        sides.owner.promote(local)
    getattr(sides, side).control("PAUSE", reason="wait")
    assert sides.merge().is_paused
    sides.edit(sides.owner, c=1)
    assert sides.owner.history.target.is_paused
    sides.owner.control("RESUME")
    assert not sides.owner.history.target.is_paused


@pytest.mark.parametrize("abort", [True, False])
def test_a_merge_inherits_a_later_automatic_stop(sides: Sides, abort: bool) -> None:
    sides.start(**STAGED)
    local, _ = sides.diverge()
    sides.merge()
    sides.owner.fail(local, abort=abort)
    latest = sides.owner.history.latest
    assert (latest.is_paused, latest.is_aborted) == (True, abort)
    sides.owner.control("RETRY" if abort else "RESUME")
    assert not sides.owner.history.latest.is_paused


def test_removing_the_strategy_does_not_release_a_concurrently_paused_change(sides: Sides) -> None:
    base = sides.start(**STAGED)
    sides.edit(sides.owner, a=1)
    sides.owner.control("PAUSE")
    spec = read_spec(sides.root)
    spec.ClearField("strategy")
    sides.write(sides.root, spec)
    assert sides.merge().is_paused
    assert sides.zone.ids("stable", "baseline") == [base, ""]


def test_nodes_keep_their_side_if_the_merge_is_aborted(sides: Sides) -> None:
    base = sides.start(**STAGED)
    local, _ = sides.diverge()
    sides.merge()
    sides.owner.control("ABORT")
    history = sides.owner.history
    assert history.target.id == base
    assert history.is_ahead_of_target(history.find(local))
    assert [choose_rollback(history, history.latest, previous) for previous in (local, base)] == [local, base]


def test_undo_needs_a_revision_and_other_actions_need_the_merge(sides: Sides) -> None:
    sides.start(**STAGED)
    local, _ = sides.diverge()
    sides.sync()
    for action in ("APPROVE", "RETRY", "PROMOTE"):
        with pytest.raises(WrongState, match="has not written the merge of"):
            sides.owner.control(action)
    merge = sides.merge()
    with pytest.raises(WrongState, match="--to-revision"):
        sides.owner.control("UNDO")
    sides.edit(sides.owner, c=1)
    assert undo_target(sides.owner.history).id == merge.id
    sides.owner.control("UNDO", revision=local)
    assert changes_in(sides.owner.history.latest) == {"a": 1}


def test_a_deletion_is_not_merged_unless_it_loses(sides: Sides) -> None:
    sides.start()
    deletion = sides.write(sides.middle, None)
    sides.diverge()
    sides.sync()
    assert not write_due_merge(sides.owner)
    assert sides.owner.ids("baseline") == [deletion]
    sides.owner.controller.submit(write_deletion_conflicts)
    merge = sides.merge()
    assert (changes_in(merge), deletion in merge.parents) == ({"a": 1, "b": 1}, False)


def test_an_unstamped_sibling_wins_whole_without_a_merge_revision(sides: Sides) -> None:
    base = sides.start()
    sides.owner.controller.may_stamp = False
    local, remote = sides.diverge()
    sides.sync()
    assert not write_due_merge(sides.owner)
    assert (sides.owner.order, sides.owner.ids("baseline")) == ([remote, local, base], [remote])


def test_an_unstamped_sibling_that_ends_a_merge_leaves_nodes_on_the_winner(sides: Sides) -> None:
    sides.start()
    sides.middle.controller.may_stamp = False
    sides.edit(sides.middle, c=1)
    sides.diverge()
    receive_origin(sides.owner, sides.root)
    assert write_due_merge(sides.owner)
    assert changes_in(sides.merge()) == {"b": 1}


def test_an_invalid_merged_value_gets_no_revision_until_it_is_fixed(sides: Sides) -> None:
    sides.start()
    revisions = []
    for editor, prefix in ((sides.owner, "a"), (sides.root, "b")):
        spec = read_spec(editor)
        for number in range(10):
            spec.components[f"{prefix}{number}"].target_version = "1"
        revisions.append(sides.write(editor, spec))
    sides.sync()
    assert not write_due_merge(sides.owner)
    assert "invalid" in why_unmerged(sides.owner.controller.state, sides.owner.history)
    assert sides.owner.ids("baseline") == revisions[:1]

    fix = sides.write(sides.owner, PolicySpec(components={"app": {"target_version": "1"}}))
    assert (sides.owner.ids("baseline"), sides.owner.history.awaits_merge) == ([fix], False)
