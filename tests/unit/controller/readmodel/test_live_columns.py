"""Tests that incrementally updated columns always equal columns rebuilt from the log."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.desired.effective import get_policies_on_path
from controller.fleet.twin.drift import DriftAnalyzer
from controller.fleet.twin.node import find_node
from controller.readmodel.changes import Changes
from controller.readmodel.columns import COMPARE, READ, NodeColumns
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.node_summary import NodeSummary
from federation.events.aspects import NODE_ASSIGNMENT, NODE_SPEC
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from souverix.internal.v1 import assignment_pb2
from tests.support.examples import examples
from tests.unit.controller.fleet.twin import drift_steps
from tests.unit.controller.readmodel.column_checks import check_totals, column_contents
from tests.unit.controller.readmodel.fleets import RandomFleet


class ColumnsHarness:
    """A random fleet, its commits published, and columns that follow them."""

    def __init__(self, seed: int, nodes: int = 12) -> None:
        self.fleet = RandomFleet(seed, nodes)
        self.changes = Changes()
        self.live = LiveColumns(self.fleet.state, self.changes, lambda: self.fleet.controller.now_ms)

    def step(self) -> None:
        controller = self.fleet.controller
        before = len(controller.commits)
        self.fleet.step()
        if len(controller.commits) > before and controller.last_applied is not None:
            self.changes.publish(controller.last_applied)

    def settle(self) -> None:
        self.live.columns.mark_expired(self.fleet.controller.now_ms)
        while self.live.refresh_slice(1000):
            pass


@examples(percent=40)
@given(seed=st.integers(0, 10_000), begun_after=st.integers(0, 60), pauses=st.integers(1, 30))
def test_live_columns_match_a_rebuild_from_the_log(seed: int, begun_after: int, pauses: int) -> None:
    followed = ColumnsHarness(seed)
    for number in range(120):
        if number == begun_after:
            followed.live.start()
        followed.step()
        if number % pauses == 0 and number > begun_after:
            followed.live.refresh_slice(3)
    followed.settle()

    rebuilt = LiveColumns(followed.fleet.controller.replayed(), Changes(), lambda: followed.fleet.controller.now_ms)
    rebuilt.start()
    while rebuilt.refresh_slice(1000):
        pass
    assert column_contents(followed.live.columns) == column_contents(rebuilt.columns)
    assert followed.live.freshness().pending == 0
    check_totals(followed.live.columns)


@examples(percent=10)
@given(seed=st.integers(0, 10_000))
def test_refreshed_rows_match_a_full_read_and_are_not_read_again(seed: int) -> None:
    followed = ColumnsHarness(seed)
    live = followed.live
    live.start()
    followed.settle()
    refreshed_rows: list[int] = []
    for _ in range(60):
        followed.step()
        subjects = list(followed.fleet.homes)
        live.refresh_rows(subjects)
        with live.listen(lambda rows, _: refreshed_rows.extend(rows)):
            live.refresh_rows(subjects)
        before = column_contents(live.columns)
        for subject in subjects:
            live.read_now(subject)

        assert column_contents(live.columns) == before
        assert not refreshed_rows


def test_policy_change_rereads_its_subtree_and_reports_changed_nodes() -> None:
    followed = ColumnsHarness(seed=3, nodes=20)
    followed.live.start()
    for _ in range(200):
        followed.step()
    followed.settle()
    commits: list[AppliedCommit] = []
    with followed.changes.listen(commits.append, include_computed=True):
        before = column_contents(followed.live.columns)
        followed.fleet.change_policy()
        applied = followed.fleet.controller.last_applied
        assert applied is not None
        followed.changes.publish(applied)
        followed.settle()

    after = column_contents(followed.live.columns)
    changed = {f"nodes/{node_id}" for node_id in after if after[node_id] != before[node_id]}
    assert {key.subject for commit in commits for key in commit.keys if commit is not applied} == changed


def test_only_normal_step_progress_skips_rereading_the_node() -> None:
    followed = ColumnsHarness(seed=1, nodes=1)
    controller, subject = followed.fleet.controller, "nodes/n000"
    while subject not in followed.fleet.homes:
        followed.step()
    followed.live.start()
    followed.settle()
    record = NODE_ASSIGNMENT.message(generation=1)
    step = record.steps.add(source="domains/global/policies/p", revision="1-a")
    step.start_time.FromMilliseconds(controller.now_ms)
    home = followed.fleet.homes[subject]
    read: list[str] = []
    with followed.live.listen(lambda rows, _: read.extend([state] * len(rows))):
        for state in ("UPDATING", "SOAKING", "SUCCEEDED", "STUCK", "SOAKING", "FAILED"):
            step.state = getattr(assignment_pb2, f"STEP_STATE_{state}")
            controller.now_ms += 1000
            controller.submit(lambda p: p.write(home, subject, NODE_ASSIGNMENT, record, principal="user:a"))
            assert controller.last_applied is not None
            followed.changes.publish(controller.last_applied)
            followed.live.update_now([subject])

            rebuilt = LiveColumns(controller.state, Changes(), lambda: controller.now_ms)
            rebuilt.start()
            rebuilt.refresh_slice(1000)
            assert column_contents(followed.live.columns) == column_contents(rebuilt.columns)
    assert read == ["UPDATING", "STUCK", "SOAKING", "FAILED"]


def test_nodes_with_different_pins_do_not_share_a_comparison() -> None:
    tree = drift_steps.tree_with_node()
    drift_steps.add_node(tree, "nodes/n2")
    for subject in ("nodes/n1", "nodes/n2"):
        drift_steps.write_report(tree, subject=subject, reported_version="1.0")
    drift_steps.put_policy(tree, "global", target_version="2.0", strategy={})
    (policy,) = get_policies_on_path(tree.state, "global")
    drift_steps.write_record(tree, NODE_ASSIGNMENT, NODE_ASSIGNMENT.message(pins={policy.name: policy.revision}))

    live = LiveColumns(tree.state, Changes(), lambda: tree.now_ms)
    live.start()
    live.refresh_slice(1000)

    rows = column_contents(live.columns).items()
    assert {name: row.drift_unassigned for name, row in rows if row} == {"n1": 0, "n2": 1}


def test_expired_waiver_no_longer_applies() -> None:
    followed = ColumnsHarness(seed=5, nodes=6)
    followed.live.start()
    while True:
        followed.step()
        followed.settle()
        waived = [s for s in column_contents(followed.live.columns).values() if s and s.drift_waived]
        if waived:
            break
    controller = followed.fleet.controller
    controller.now_ms = max(summary.valid_until_ms for summary in waived)
    followed.settle()

    analyzer = DriftAnalyzer(controller.state, controller.now_ms)
    for node_id, summary in column_contents(followed.live.columns).items():
        at = find_node(controller.state, f"nodes/{node_id}")
        assert at is not None
        assert summary is not None
        assert summary.drift_waived == len(analyzer.compute_drift(at).waived) == 0


def test_date_that_exceeds_its_limit_is_detected_without_a_report() -> None:
    followed = ColumnsHarness(seed=7)
    controller = followed.fleet.controller
    followed.live.start()
    for _ in range(150):
        followed.step()
    followed.settle()
    for _ in range(20):
        controller.now_ms += 100_000
        followed.settle()
        analyzer = DriftAnalyzer(controller.state, controller.now_ms)
        for node_id, summary in column_contents(followed.live.columns).items():
            at = find_node(controller.state, f"nodes/{node_id}")
            assert at is not None
            assert summary is not None
            assert summary.drift_objects == len(analyzer.compute_drift(at).objects)


def test_a_million_rows_fit_the_memory_budget() -> None:
    columns = NodeColumns()
    columns.reserve(10_000)
    for number in range(10_000):
        columns.put(f"edge-zone-a1-gw-{number:05}", NodeSummary("d", mode=1))
    assert columns.nbytes / 10_000 <= 305
    assert np.count_nonzero(columns.column("present")) == 10_000


@pytest.mark.parametrize("staleness", [READ, COMPARE])
def test_constant_changes_do_not_starve_a_stale_row(staleness: int) -> None:
    followed = ColumnsHarness(seed=3, nodes=20)
    live = followed.live
    live.start()
    for _ in range(200):
        followed.step()
    followed.settle()
    is_present = live.columns.column("present")
    waiting_rows = set(np.flatnonzero(is_present).tolist())
    subject, domain = next(iter(followed.fleet.homes.items()))
    with live.listen(lambda rows, _: waiting_rows.difference_update(rows.tolist())):
        for _ in range(len(waiting_rows)):
            live.columns.mark_stale(is_present, staleness)
            followed.changes.publish(AppliedCommit(0, [Key(domain, subject, NODE_SPEC)]))
            live.refresh_slice(1)
    assert not waiting_rows


@examples(percent=20)
@given(seed=st.integers(0, 10_000), limit=st.integers(1, 4))
def test_small_slices_stop_only_when_all_rows_are_current(seed: int, limit: int) -> None:
    followed = ColumnsHarness(seed)
    live = followed.live
    live.start()
    for _ in range(6):
        for _ in range(20):
            followed.step()
        live.columns.mark_expired(followed.fleet.controller.now_ms)
        assert not all(live.refresh_slice(limit) for _ in range(100))
        assert live.freshness().pending == 0
        rows = column_contents(live.columns)
        live.columns.mark_stale(live.columns.column("present"), READ)
        followed.settle()
        assert column_contents(live.columns) == rows
