from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import duration_pb2

from controller.features.peers.bundles import BundleMethods
from controller.sync.peer_view import PeerView
from federation.errors import InvalidWrite, WrongState
from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.events.identifiers import Key
from federation.sync.lag import SyncDebt
from federation.sync.phases import SyncPhase
from federation.sync.settings import PeerRole
from souverix.internal.v1 import records_pb2
from souverix.internal.v1.bundle_pb2 import Manifest
from souverix.v1 import controller_pb2, domain_pb2, stream_pb2
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tests.unit.controller.unlinked_federation import UnlinkedFederation, run_unlinked_federation

pytestmark = pytest.mark.federation


@pytest.fixture
async def federation(tmp_path: Path) -> AsyncIterator[UnlinkedFederation]:
    async with run_unlinked_federation(tmp_path) as federation:
        yield federation


@pytest.fixture
async def root(federation: UnlinkedFederation) -> Controller:
    return await federation.start_root()


def view(**fields: Any) -> PeerView:
    given: dict[str, Any] = {
        "controller": "global-control",
        "domain": "global",
        "role": PeerRole.PARENT,
        "phase": SyncPhase.SYNCING,
        "address": "127.0.0.1:7400",
        "last_seen_ms": 5_000,
        "debt": SyncDebt(0, 0, {}, 0.0, None),
        "skew_ms": -20,
        "last_error": "",
        "next_attempt_ms": None,
        "last_in_sync_ms": 4_000,
        **fields,
    }
    return PeerView(**given)


async def test_domains_are_listed_parents_first_with_authority_nodes_and_freshness(
    federation: UnlinkedFederation, root: Controller
) -> None:
    region = await federation.start_below(root, "region-a-control", "region-a")
    zone = await federation.start_below(region, "edge-zone-a1-control", "edge-zone-a1")
    for node in ("n1", "n2"):
        at = f"nodes/{node}"
        await zone.write(Key("edge-zone-a1", at, EXISTENCE), records_pb2.Existence(exists=True))
        placement = records_pb2.Placement(domain="edge-zone-a1", epoch=1)
        await zone.write(Key("edge-zone-a1", at, PLACEMENT), placement)
    gone = Key("edge-zone-a1", "nodes/n2", EXISTENCE)
    await zone.write(gone, records_pb2.Existence(exists=False))
    await region.receive_from(zone)
    await root.receive_from(region)

    request = domain_pb2.ListDomainsRequest(view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    found = (await root.api.list_domains(request, as_caller())).domains

    assert [d.id for d in found] == ["global", "region-a", "edge-zone-a1"]
    assert [d.parent for d in found] == ["", "global", "region-a"]
    assert [d.summary.node_count for d in found] == [0, 0, 1]
    assert [list(d.authority.term_path) for d in found] == [[1], [1, 1], [1, 1, 1]]
    assert all(d.HasField("as_of_time") for d in found)


async def test_streams_report_received_and_applied_positions_and_blockers(
    federation: UnlinkedFederation, root: Controller
) -> None:
    region = await federation.start_below(root, "region-a-control", "region-a")
    zone = await federation.start_below(region, "edge-zone-a1-control", "edge-zone-a1")
    await zone.write(Key("edge-zone-a1", "nodes/n1", EXISTENCE), records_pb2.Existence(exists=True))
    for commit in await zone.replica.read_commits(0, 1 << 20):
        for batch in commit.batches:
            if batch.stream.controller == zone.name:
                await root.submit(lambda p, batch=batch: p.receive("region-a-control", batch))

    reply = await root.api.list_streams(controller_pb2.ListStreamsRequest(domain="edge-zone-a1"), as_caller())

    [waiting] = [
        s for s in reply.streams if s.stream.controller == zone.name and s.stream.lane == stream_pb2.LANE_CONTROL
    ]
    assert (waiting.received, waiting.applied) == (1, 0)
    assert waiting.pending_reason == "KEY_UNKNOWN"
    everything = await root.api.list_streams(controller_pb2.ListStreamsRequest(), as_caller())
    own = next(s for s in everything.streams if s.stream.controller == "global-control")
    assert own.applied == own.received > 0
    assert own.pending_reason == ""


async def test_peers_are_shown_with_state_debt_and_skew(root: Controller) -> None:
    behind = SyncDebt(9_000, 12, {"config": 3, "message": 9}, 4.0, 3_000)
    root.scripted.views = [
        view(),
        view(role=PeerRole.CHILD, controller="region-a-control", debt=behind),
        view(role=PeerRole.CHILD, controller="b", phase=SyncPhase.COMPARING),
        view(
            role=PeerRole.CHILD,
            controller="c",
            phase=SyncPhase.CLOSED,
            debt=None,
            skew_ms=None,
            last_seen_ms=None,
            last_error="refused",
            next_attempt_ms=7_000,
        ),
    ]
    reply = await root.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())
    level, late, handshake, cut = reply.peers
    assert level.state == controller_pb2.PEER_STATE_LIVE
    assert level.role == controller_pb2.PEER_ROLE_PARENT
    assert level.clock_skew.ToMilliseconds() == -20
    assert late.state == controller_pb2.PEER_STATE_CATCHING_UP
    assert late.lag.behind.ToMilliseconds() == 9_000
    assert (late.lag.backlog.messages, late.lag.backlog.config_updates) == (9, 3)
    assert late.lag.estimated_duration.ToMilliseconds() == 3_000
    assert late.lag.HasField("replay_eta")
    assert handshake.state == controller_pb2.PEER_STATE_HANDSHAKE
    assert cut.state == controller_pb2.PEER_STATE_DISCONNECTED
    assert not cut.HasField("lag")
    assert not cut.HasField("last_seen_time")
    assert (cut.last_error, cut.next_attempt_time.ToMilliseconds()) == ("refused", 7_000)


async def test_lag_of_an_offline_peer_is_based_on_bundle_acknowledgements(
    federation: UnlinkedFederation, root: Controller
) -> None:
    zone = await federation.start_below(root, "edge-zone-a1-control", "edge-zone-a1")
    await zone.write(Key("edge-zone-a1", "nodes/n1", EXISTENCE), records_pb2.Existence(exists=True))
    manifest = Manifest(audience=root.name, create_time={"seconds": 5})
    zone.host.get(BundleMethods).ledger.record_export(manifest)
    zone.scripted.views = [view(phase=SyncPhase.CLOSED, debt=None)]
    reply = await zone.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())
    [parent] = reply.peers
    assert parent.export_time.ToMilliseconds() == 5_000
    assert not parent.HasField("import_time")
    assert parent.lag.backlog.ListFields()


async def test_status_reports_leader_fencing_token_and_log_head(
    federation: UnlinkedFederation, root: Controller
) -> None:
    agents = [ScriptedAgent(root, node) for node in ("n1", "n2", "n3")]
    for agent in agents:
        await root.create_node(agent.node)
        await agent.handshake()
    await root.clock.advance(seconds=1)
    status = await root.api.get_status(controller_pb2.GetStatusRequest(), as_caller())
    head = await root.replica.log.head()
    assert (status.controller, status.domain, status.replica) == ("global-control", "global", "r1")
    assert status.leader
    assert status.leader_address.startswith("r1@")
    assert status.fencing_token == root.replica.journal().fencing_token
    assert status.next_offset == status.applied_offset == root.state.next_offset
    assert status.head_hash == head.hash.hex()
    assert status.connected_nodes == 3
    assert status.version
    assert list(status.retained_history) == [controller_pb2.RetainedHistory(reports_days=30, state_days=400)]
    assert not status.HasField("sync")
    child = await federation.start_below(root, "region-a-control", "region-a")
    status = await child.api.get_status(controller_pb2.GetStatusRequest(), as_caller())
    assert status.HasField("sync")


async def test_sync_now_reports_each_step_and_finishes_in_sync(
    federation: UnlinkedFederation, root: Controller
) -> None:
    child = await federation.start_below(root, "region-a-control", "region-a")
    child.scripted.views = [view(phase=SyncPhase.HANDSHAKE, debt=None), view()]
    steps = [step async for step in child.api.sync_now(controller_pb2.SyncNowRequest(), as_caller())]
    assert [s.in_sync for s in steps] == [False, False, True]
    assert steps[0].parent.state == controller_pb2.PEER_STATE_HANDSHAKE
    assert steps[1].parent.state == controller_pb2.PEER_STATE_LIVE


async def test_sync_now_is_rejected_at_the_root_and_with_an_invalid_timeout(root: Controller) -> None:
    with pytest.raises(WrongState, match="no parent"):
        await anext(aiter(root.api.sync_now(controller_pb2.SyncNowRequest(), as_caller())))
    request = controller_pb2.SyncNowRequest(timeout=duration_pb2.Duration(seconds=-1))
    with pytest.raises(InvalidWrite, match="timeout"):
        await anext(aiter(root.api.sync_now(request, as_caller())))


async def test_replay_has_no_eta_while_the_link_is_down(root: Controller) -> None:
    behind = SyncDebt(9_000, 12, {"message": 12}, 4.0, 3_000)
    root.scripted.views = [view(phase=SyncPhase.CLOSED, debt=behind)]
    (cut,) = (await root.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())).peers
    assert (cut.lag.backlog.messages, cut.lag.HasField("replay_eta")) == (12, False)


@pytest.mark.parametrize("debt", [SyncDebt(0, 0, {}, 0.0, None), SyncDebt(9_000, 12, {"message": 12}, 0.0, None)])
async def test_a_disconnected_peer_is_behind_since_its_last_sync(root: Controller, debt: SyncDebt) -> None:
    root.scripted.views = [view(phase=SyncPhase.CLOSED, debt=debt, last_in_sync_ms=4_000)]

    [peer] = (await root.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())).peers

    assert peer.lag.behind.ToMilliseconds() == peer.lag.as_of_time.ToMilliseconds() - 4_000


async def test_a_disconnected_peer_without_a_sync_or_a_backlog_has_an_unknown_lag(root: Controller) -> None:
    root.scripted.views = [view(phase=SyncPhase.CLOSED, last_in_sync_ms=None)]

    [peer] = (await root.api.list_peers(controller_pb2.ListPeersRequest(), as_caller())).peers

    assert not peer.lag.HasField("behind")
