"""A zone cut off from its region: both go on, both write the same policy, and when the link is back they converge with
the loser kept, recorded and restorable.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from souverix.v1 import audit_pb2, conflict_pb2, controller_pb2, node_pb2
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S, Clients, reason_of
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

ZONE = "edge-zone-a1"


@pytest.fixture
def link_and_federation(
    tmp_path: Path, etcd_binary: Path
) -> Iterator[tuple[LinkProxy, LocalFederation]]:
    plans = [
        DomainPlan("region-a", kind="global", level="global"),
        DomainPlan(ZONE, "region-a"),
    ]
    federation = LocalFederation(tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S)
    with LinkProxy(federation.address("region-a")) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation as running:
            running.start_all()
            yield link, running


OPEN = conflict_pb2.CONFLICT_STATE_OPEN


def _is_linked(region: Clients) -> bool:
    peers = region.stub.ListPeers(controller_pb2.ListPeersRequest(), timeout=DEADLINE_S).peers
    return [p.state for p in peers] == [controller_pb2.PEER_STATE_LIVE]


def _conflicts(client: Clients, *, only_open: bool) -> list[conflict_pb2.Conflict]:
    request = conflict_pb2.ListConflictsRequest(states=[OPEN] if only_open else [])
    return list(client.stub.ListConflicts(request, timeout=DEADLINE_S).conflicts)


def test_writes_on_both_sides_of_a_cut_converge_with_the_conflict_kept_and_audited(
    link_and_federation: tuple[LinkProxy, LocalFederation],
) -> None:
    link, federation = link_and_federation
    with (
        Clients(federation.address("region-a")) as region,
        Clients(federation.address(ZONE)) as zone,
    ):
        zone.create_policy(ZONE, "p", "v1")
        region.wait_for_policy(ZONE, "p", "v1")
        link.cut()
        wait_until(lambda: not _is_linked(region), "the region sees the cut")
        by_zone = zone.update_policy(ZONE, "p", "by-the-zone")
        by_region = region.update_policy(ZONE, "p", "by-the-region")
        assert not by_zone.receipt.unconfirmed
        assert by_region.receipt.unconfirmed
        zone.create_policy(ZONE, "while-cut-off", "v1")
        region.create_policy(ZONE, "in-its-place", "v1")
        assert _is_marked(region)
        link.heal()
        region.wait_for_policy(ZONE, "while-cut-off", "v1")
        recorded = wait_until(lambda: _conflicts(zone, only_open=True), "the conflict at the zone")
        wait_until(lambda: _conflicts(region, only_open=True), "the conflict at the region")
        winner = (
            "by-the-region"  # It wrote last, and a new domain has the strategy last-write-wins.
        )
        zone.wait_for_policy(ZONE, "p", winner)
        region.wait_for_policy(ZONE, "p", winner)
        _check_record(recorded[0], winner)
        assert "conflict.recorded" in _audited_actions(zone)
        _restore_loser(region, zone, recorded[0], winner)
        zone.wait_for_policy(ZONE, "in-its-place", "v1")
        for client in (zone, region):
            wait_until(lambda at=client: not _is_marked(at), "the end of the mark")  # type: ignore[misc]


def _is_marked(client: Clients) -> bool:
    """Tells whether what the region wrote in the zone's place is shown as not yet seen by the zone."""
    found = client.policy(ZONE, "in-its-place")
    return found is not None and found.unconfirmed


def _check_record(conflict: conflict_pb2.Conflict, winner: str) -> None:
    assert conflict.state == OPEN
    versions = [str(each.value["version"]) for each in conflict.values]
    assert sorted(versions) == ["by-the-region", "by-the-zone"]
    assert versions[0] == winner
    assert conflict.win_reason == conflict_pb2.WIN_REASON_LATER_WRITE
    assert [s.winner for s in conflict.values] == [True, False]


def _restore_loser(
    region: Clients, zone: Clients, conflict: conflict_pb2.Conflict, winner: str
) -> None:
    loser = next(s for s in conflict.values if not s.winner)
    request = conflict_pb2.RestoreConflictValueRequest(
        name=conflict.name, controller=loser.controller, sequence=loser.sequence
    )
    restored = zone.stub.RestoreConflictValue(request, timeout=DEADLINE_S, metadata=PRINCIPAL)
    assert restored.conflict.state == conflict_pb2.CONFLICT_STATE_RESOLVED
    other = "by-the-zone" if winner == "by-the-region" else "by-the-region"
    zone.wait_for_policy(ZONE, "p", other)
    region.wait_for_policy(ZONE, "p", other)
    wait_until(lambda: not _conflicts(region, only_open=True), "no open conflict at the region")


def _audited_actions(client: Clients) -> set[str]:
    request = audit_pb2.ListAuditEntriesRequest(page_size=1000)
    entries = client.stub.ListAuditEntries(request, timeout=DEADLINE_S).entries
    return {entry.record.action for entry in entries}


def test_streams_are_equal_after_any_number_of_cuts_in_the_middle_of_syncing(
    link_and_federation: tuple[LinkProxy, LocalFederation],
) -> None:
    link, federation = link_and_federation
    with (
        Clients(federation.address("region-a")) as region,
        Clients(federation.address(ZONE)) as zone,
    ):
        for number in range(6):
            _create_nodes(zone, f"batch-{number}", 300)
            if number % 2:
                link.reset_connections()
            else:
                link.swallow_replies()
                _create_nodes(zone, f"unheard-{number}", 50)
                link.heal()
        wait_until(lambda: _is_linked(region), "the link is back")
        wait_until(
            lambda: all(region.streams(ZONE).get(s) == at for s, at in zone.streams(ZONE).items()),
            "equal streams on both sides",
        )
        held, _ = region.streams(ZONE)[(f"{ZONE}-control", "control")]
        assert held >= 2 * (6 * 300 + 3 * 50)
        request = audit_pb2.VerifyAuditRequest(all_lanes=True)
        steps = list(region.stub.VerifyAudit(request, timeout=DEADLINE_S))
        assert steps[-1].summary.faulty_streams == 0


def _create_nodes(client: Clients, prefix: str, count: int) -> None:
    request = node_pb2.BatchCreateNodesRequest(
        items=[
            node_pb2.CreateNodeRequest(domain=ZONE, node_id=f"{prefix}-{n}") for n in range(count)
        ]
    )
    response = client.stub.BatchCreateNodes(request, timeout=DEADLINE_S, metadata=PRINCIPAL)
    assert [r.status.code for r in response.results] == [0] * count


def test_without_autonomy_a_cut_off_controller_refuses_to_write_for_another(
    tmp_path: Path, etcd_binary: Path
) -> None:
    plans = [
        DomainPlan("region-a", kind="global", level="global", log="sqlite"),
        DomainPlan(
            ZONE,
            "region-a",
            log="sqlite",
            master_of_record="region-a-control",
            can_modify_policies=False,
        ),
    ]
    federation = LocalFederation(tmp_path, plans)
    with LinkProxy(federation.address("region-a")) as link:
        federation.parent_addresses[f"{ZONE}-control"] = [link.endpoint]
        with federation as running:
            running.start_all()
            with (
                Clients(running.address("region-a")) as region,
                Clients(running.address(ZONE)) as zone,
            ):
                made = zone.create_policy(ZONE, "p", "v1")
                assert made.receipt.controller == "region-a-control"
                zone.wait_for_policy(ZONE, "p", "v1")
                link.cut()
                wait_until(lambda: not _is_linked(region), "the region sees the cut")
                with pytest.raises(grpc.RpcError) as refused:
                    wait_until(lambda: zone.update_policy(ZONE, "p", "v2"), "a refusal")
                assert reason_of(refused.value) in ("NOT_MASTER_OF_RECORD", "OUTCOME_UNKNOWN")
                assert zone.policy_version(ZONE, "p") == "v1"
