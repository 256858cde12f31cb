"""A published report keeps its original timestamp, which must not backdate the events that travel with it."""

from controller.fleet.gauges.outbox import publish_reports
from controller.fleet.twin.progress import find_last_write_ms
from federation.events.aspects import ACTUAL_STATE, EXISTENCE, LOCAL_REPORT
from federation.events.clock import hlc_to_ms
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import Existence
from souverix.v1.node_pb2 import ActualState
from tests.unit.federation.revoked_tree import ZONE, CompromisedTree
from tests.unit.federation.session_wire import connect_and_sync


def hold_report(proposal: Proposal) -> None:
    proposal.write(ZONE, "nodes/n1", EXISTENCE, Existence(exists=True), principal="a")
    for number, aspect in enumerate((ACTUAL_STATE, LOCAL_REPORT), 1):
        proposal.write(ZONE, "nodes/n1", aspect, ActualState(), principal="a", report=("s", number, 1))


def test_a_backlog_that_ends_with_old_gauges_dates_from_its_newest_event() -> None:
    tree = CompromisedTree()
    zone, region = tree.zone, tree.region
    zone.submit(hold_report)
    zone.now_ms += 1_800_000
    newest = zone.submit(lambda p: p.write(ZONE, "nodes/n2", ACTUAL_STATE, ActualState(), principal="a"))
    zone.submit(lambda p: publish_reports(p, [(ZONE, "nodes/n1")]))
    region.now_ms = zone.now_ms + 60_000

    connect_and_sync(zone, region)

    assert ACTUAL_STATE.read(region.state, ZONE, "nodes/n2") is not None
    assert find_last_write_ms(region.state, zone.name, region.now_ms) == hlc_to_ms(newest.hlc)
