"""Requests, output and exit codes of the conflict, audit, federation and authority commands."""

import json
import time
from pathlib import Path

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.exit_codes import ExitCode
from souverix.trust.certificates import to_der, to_pem
from souverix.v1 import (
    audit_pb2,
    authority_pb2,
    conflict_pb2,
    connectivity_pb2,
    controller_pb2,
    domain_pb2,
    node_pb2,
    replica_pb2,
    stream_pb2,
)
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.support.builders.certificates import CertificateTree
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

RECEIPT = WriteReceipt(domain="a1", controller="a1-control")
NOT_FOUND = ErrorReply(grpc.StatusCode.NOT_FOUND, "gone")


def conflict() -> conflict_pb2.Conflict:
    values = [
        conflict_pb2.ConflictValue(
            controller="region-a-control", sequence=4, winner=True, event="events/a1/region-a-control/1/control/4"
        ),
        conflict_pb2.ConflictValue(
            controller="a1-control",
            sequence=9,
            unconfirmed=True,
            write_time=Timestamp(seconds=1772163900, nanos=5_000_000),
        ),
    ]
    return conflict_pb2.Conflict(
        name="conflicts/k1",
        domain="a1",
        resource="domains/a1/policies/p1",
        aspect="policy",
        state=conflict_pb2.CONFLICT_STATE_OPEN,
        values=values,
    )


async def test_conflict_values_are_shown_and_the_losing_value_is_restored(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(conflict_pb2.ListConflictsRequest, conflict_pb2.ListConflictsResponse(conflicts=[conflict()]))
    controller.on(conflict_pb2.GetConflictRequest, conflict_pb2.GetConflictResponse(conflict=conflict()))
    controller.on(
        conflict_pb2.RestoreConflictValueRequest,
        conflict_pb2.RestoreConflictValueResponse(conflict=conflict(), receipt=RECEIPT),
    )
    address = await serve(controller)
    listed = await ctl("get", "conflicts", "--open", "--server", address)
    same = await ctl("get", "conflicts", "--open", "--server", address)
    shown = await ctl("describe", "conflict", "k1", "--server", address)
    restored = await ctl(
        "set", "conflict", "k1", "--winner", "a1-control", "--sequence", "9", "--server", address,
    )  # fmt: skip
    assert listed.out == same.out
    assert "events/a1/region-a-control/1/control/4" in listed.out
    assert "region-a-control" in listed.out.split()
    assert "2026-02-27T03:45:00.005Z" in shown.out
    assert "unconfirmed" in shown.out
    assert "--winner CONTROLLER\n" in shown.out + shown.err
    assert restored.exit_code == ExitCode.OK
    (sent,) = controller.requests(conflict_pb2.RestoreConflictValueRequest)
    assert (sent.name, sent.controller, sent.sequence) == ("conflicts/k1", "a1-control", 9)


async def test_restoring_a_policy_that_affects_many_nodes_requires_confirmation(
    serve: Serve, controller: ScriptedController
) -> None:
    of_node = conflict_pb2.Conflict(domain="a1", resource="nodes/n1", aspect="desired_state")
    controller.on(
        conflict_pb2.GetConflictRequest,
        *(conflict_pb2.GetConflictResponse(conflict=conflict) for conflict in (of_node, conflict())),
    )
    controller.on(
        node_pb2.CountNodesRequest, node_pb2.CountNodesResponse(total={"node_count": 11}, as_of_time={"seconds": 1})
    )
    diff = {"changes": [{"field": "policy.priority", "old_value": "1", "new_value": "2"}]}
    controller.on(
        conflict_pb2.RestoreConflictValueRequest,
        conflict_pb2.RestoreConflictValueResponse(conflict=conflict(), receipt=RECEIPT, diff=diff),
    )
    line = ("set", "conflict", "k1", "--winner", "a1-control", "--server", await serve(controller))
    assert (await ctl(*line)).exit_code == ExitCode.OK
    unconfirmed = await ctl(*line)
    assert "up to 11 nodes" in unconfirmed.err
    assert "policy.priority" in unconfirmed.out
    requests = controller.requests(conflict_pb2.RestoreConflictValueRequest)
    assert [request.validate_only for request in requests] == [False, True]
    assert (await ctl(*line, "--yes")).exit_code == ExitCode.OK


def stream_of(lane: str) -> stream_pb2.StreamId:
    return stream_pb2.StreamId(domain="a1", controller="a1-control", incarnation="1", lane=lane)


def verdict(**facts: object) -> audit_pb2.VerifyAuditResponse:
    stream = audit_pb2.StreamVerdict(stream=stream_of("LANE_AUDIT"))
    for name, value in facts.items():
        setattr(stream, name, value)
    return audit_pb2.VerifyAuditResponse(stream=stream)


def summary(**facts: int) -> audit_pb2.VerifyAuditResponse:
    return audit_pb2.VerifyAuditResponse(summary=audit_pb2.VerifySummary(**facts))


READING = audit_pb2.VerifyAuditResponse(progress=audit_pb2.VerifyProgress(commits_read=5, commits_total=10))


@pytest.mark.parametrize(
    ("steps", "exit_code", "expected_text"),
    [
        ([READING, verdict(intact=True), summary(streams=1, events=7)], 0, "0 corrupt"),
        ([verdict(error="hash at 3"), summary(streams=1, corrupt_streams=1)], 8, "hash at 3"),
        ([verdict(error="hash at 3"), summary(streams=1)], 8, "hash at 3"),
        ([READING, verdict(intact=True)], 8, "without sending a summary"),
        ([summary()], 1, "nothing was verified"),
    ],
)
async def test_verify_exit_code_reflects_log_integrity(
    serve: Serve,
    controller: ScriptedController,
    steps: list[audit_pb2.VerifyAuditResponse],
    exit_code: int,
    expected_text: str,
) -> None:
    controller.on(audit_pb2.VerifyAuditRequest, steps)
    address = await serve(controller)
    result = await ctl("audit", "verify", "--all-lanes", "--server", address)
    assert result.exit_code == exit_code
    assert expected_text in result.out + result.err
    as_json = await ctl("audit", "verify", "-o", "json", "--server", address)
    assert as_json.exit_code == exit_code
    assert set(json.loads(as_json.out)) <= {"streams", "summary"}
    assert controller.calls[0].request.all_lanes


async def test_audit_entries_are_listed_with_their_outcome(serve: Serve, controller: ScriptedController) -> None:
    record = audit_pb2.AuditRecord(
        principal="user:eve",
        action="souverix.v1.PolicyService/UpdatePolicy",
        resource="domains/a1/policies/p1",
        outcome=audit_pb2.AUDIT_OUTCOME_DENIED,
        reason="NOT_MASTER_OF_RECORD",
        suppressed_count=12,
    )
    entry = audit_pb2.AuditEntry(controller="a1-control", sequence=3, record=record)
    controller.on(audit_pb2.ListAuditEntriesRequest, audit_pb2.ListAuditEntriesResponse(entries=[entry]))
    address = await serve(controller)
    result = await ctl("get", "audit", "--outcome", "denied", "--by", "user:eve", "--server", address)
    for part in ("PolicyService/UpdatePolicy", "DENIED", "NOT_MASTER_OF_RECORD (x12)"):
        assert part in result.out
    (sent,) = controller.requests(audit_pb2.ListAuditEntriesRequest)
    assert (sent.outcome, sent.principal) == (audit_pb2.AUDIT_OUTCOME_DENIED, "user:eve")


def script_federation(controller: ScriptedController) -> None:
    record = authority_pb2.AuthorityRecord(
        domain="a1",
        level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
        master_of_record="a1-control",
        term=2,
        next_master="region-a-control",
    )
    domains = [
        domain_pb2.Domain(id="region-a"),
        domain_pb2.Domain(
            id="a1",
            parent="region-a",
            authority=domain_pb2.DomainAuthority(record=record, term_path=[1, 3, 2]),
            summary=domain_pb2.DomainSummary(open_conflict_count=1),
        ),
    ]
    backlog = connectivity_pb2.SyncBacklog(messages=113, config_updates=7)
    lag = connectivity_pb2.ReplicationLag(behind=Duration(seconds=13500), backlog=backlog)
    peer = controller_pb2.Peer(
        controller="a1-control",
        domain="a1",
        role=controller_pb2.PEER_ROLE_CHILD,
        state=controller_pb2.PEER_STATE_DISCONNECTED,
        lag=lag,
        last_error="UNAVAILABLE",
    )
    controller.on(
        controller_pb2.GetStatusRequest,
        controller_pb2.GetStatusResponse(
            controller="region-a-control",
            domain="region-a",
            leader=True,
            log_storage=controller_pb2.LogStorage(
                start_offset=90_000,
                archived_offset=120_000,
                archive_segments=31,
                archive_bytes=30 << 20,
                store_bytes=200 << 20,
                store_free_bytes=150 << 20,
                store_quota_bytes=2 << 30,
                limit_gib=2,
                limit_used_share=0.04,
            ),
            retained_history=[
                controller_pb2.RetainedHistory(reports_days=30, state_days=400),
                controller_pb2.RetainedHistory(domain="a1", hold=True),
                controller_pb2.RetainedHistory(domain="al", hold=True),
            ],
        ),
    )
    controller.on(domain_pb2.ListDomainsRequest, domain_pb2.ListDomainsResponse(domains=domains))
    controller.on(controller_pb2.GetSiteRequest, controller_pb2.GetSiteResponse())
    controller.on(controller_pb2.ListPeersRequest, controller_pb2.ListPeersResponse(peers=[peer]))
    controller.on(replica_pb2.ListReplicasRequest, replica_pb2.ListReplicasResponse())


async def test_federation_status_draws_the_tree_with_authority_and_debt(
    serve: Serve, controller: ScriptedController
) -> None:
    script_federation(controller)
    address = await serve(controller)
    result = await ctl("federation", "status", "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    for part in (
        "└── a1  LOCAL  master-of-record a1-control  term 1.3.2",
        "being transferred to region-a-control",
        "1 open conflict",
        "child link DISCONNECTED\n",
        "3.75h behind, 120 events (113 messages, 7 config)",
        "store 50.0 MiB used of 200.0 MiB (quota 2.0 GiB) from commit 90000",
        "archive 30.0 MiB in 31 files before commit 120000",
        "4% of the 2 GiB limit",
        "history: reports 30d, state 400d",
        "history of a1: retention hold",
        "history of al (not in the domain tree): retention hold",
    ):
        assert part in result.out
    assert max(map(len, result.out.splitlines())) <= 80
    as_json = await ctl("federation", "status", "-o", "json", "--server", address)
    assert set(json.loads(as_json.out)) == {"status", "availability", "topology", "peers"}


async def test_peers_streams_and_authority_are_listed(serve: Serve, controller: ScriptedController) -> None:
    script_federation(controller)
    waiting = controller_pb2.StreamStatus(
        stream=stream_of("LANE_STATE"), received=9, applied=4, pending_reason="KEY_UNKNOWN"
    )  # fmt: skip
    controller.on(controller_pb2.ListStreamsRequest, controller_pb2.ListStreamsResponse(streams=[waiting]))
    address = await serve(controller)
    peers = await ctl("get", "peers", "--server", address)
    streams = await ctl("get", "streams", "--server", address)
    records = await ctl("get", "authority", "--server", address)
    assert "3.75h" in peers.out
    assert "UNAVAILABLE" in peers.out
    assert "KEY_UNKNOWN" in streams.out
    assert "being transferred to region-a-control" in records.out


async def test_the_lag_of_a_domain_is_listed_over_time(serve: Serve, controller: ScriptedController) -> None:
    points = [
        domain_pb2.DomainLag(start_time=Timestamp(seconds=1_800_000_000), waiting_events=120),
        domain_pb2.DomainLag(start_time=Timestamp(seconds=1_800_000_060)),
    ]
    points[0].behind.FromSeconds(13_500)
    controller.on(domain_pb2.GetDomainLagRequest, domain_pb2.GetDomainLagResponse(points=points))
    address = await serve(controller)
    shown = await ctl("federation", "lag", "a1", "--last", "7d", "--server", address)
    first, second = shown.out.splitlines()[1:]
    assert first.split() == ["2027-01-15T08:00:00Z", "3.75h", "120"]
    assert second.split() == ["2027-01-15T08:01:00Z", "-", "-"]
    (request,) = controller.requests(domain_pb2.GetDomainLagRequest)
    assert request.domain == "a1"
    assert 0 <= time.time() - 7 * 86400 - request.start_time.seconds < 60


async def test_sync_now_succeeds_only_when_in_sync(serve: Serve, controller: ScriptedController) -> None:
    behind = controller_pb2.SyncNowResponse(parent=controller_pb2.Peer(state=controller_pb2.PEER_STATE_CATCHING_UP))
    # The session has already closed, because this sync mode does not keep it open.
    level = controller_pb2.SyncNowResponse(in_sync=True)
    controller.on(controller_pb2.SyncNowRequest, [behind, level], [behind])
    address = await serve(controller)
    good = await ctl("federation", "sync-now", "--wait-timeout", "17h", "--server", address)
    bad = await ctl("federation", "sync-now", "--server", address)
    assert good.exit_code == ExitCode.OK
    assert good.out.strip() == "in sync  both sides have the same events"
    assert bad.exit_code == ExitCode.TIMEOUT
    assert bad.out.startswith("CATCHING_UP")
    assert controller.requests(controller_pb2.SyncNowRequest)[0].timeout.seconds == 61200


def governed_by(record: authority_pb2.AuthorityRecord) -> domain_pb2.Domain:
    return domain_pb2.Domain(id="a1", authority=domain_pb2.DomainAuthority(record=record, term_path=[1, record.term]))


async def test_a_transfer_can_be_waited_for(serve: Serve, controller: ScriptedController) -> None:
    asked = authority_pb2.AuthorityRecord(domain="a1", master_of_record="m1", next_master="m2", term=2)
    settled = authority_pb2.AuthorityRecord(domain="a1", master_of_record="m2", term=3)
    controller.on(
        domain_pb2.TransferAuthorityRequest,
        domain_pb2.TransferAuthorityResponse(domain=governed_by(asked), receipt=RECEIPT),
    )
    controller.on(
        domain_pb2.GetDomainRequest,
        domain_pb2.GetDomainResponse(domain=governed_by(asked)),
        domain_pb2.GetDomainResponse(domain=governed_by(settled)),
    )
    address = await serve(controller)
    arguments = ("federation", "transfer-authority", "a1", "--to", "m2", "--server", address)
    at_once = await ctl(*arguments)
    waited = await ctl(*arguments, "--wait", "--wait-timeout", "10s")
    assert "m1 was asked to release the domain to m2" in at_once.out
    assert "master-of-record is m2, term 1.3" in waited.out


async def test_a_forced_transfer_needs_a_reason(serve: Serve, controller: ScriptedController) -> None:
    forced = authority_pb2.AuthorityRecord(domain="a1", master_of_record="m2", forced=True)
    controller.on(
        domain_pb2.TransferAuthorityRequest,
        domain_pb2.TransferAuthorityResponse(domain=governed_by(forced), receipt=RECEIPT),
    )
    address = await serve(controller)
    arguments = ("federation", "transfer-authority", "a1", "--to", "m2", "--force", "--server", address)
    rejection = await ctl(*arguments)
    assert rejection.exit_code == ExitCode.USAGE
    assert controller.calls == []
    assert (await ctl(*arguments, "--reason", "site lost")).exit_code == ExitCode.OK
    (sent,) = controller.requests(domain_pb2.TransferAuthorityRequest)
    assert (sent.force, sent.reason) == (True, "site lost")


async def test_autonomy_and_sync_are_each_replaced_as_a_whole(serve: Serve, controller: ScriptedController) -> None:
    domain = domain_pb2.Domain(etag="of-the-domain", authority={"etag": "of-the-authority"})
    reply = domain_pb2.ChangeAuthorityResponse(domain=domain, receipt=RECEIPT)
    controller.on(domain_pb2.ChangeAuthorityRequest, reply)
    command = ("set", "authority", "a1", "--server", await serve(controller))
    for wrong in ((), ("--sync-frequency", "1m"), ("--autonomy", "policies,all")):
        assert (await ctl(*command, *wrong)).exit_code == ExitCode.USAGE
    for right in (("--autonomy", "none"), ("--sync", "periodic", "--sync-frequency", "1m")):
        result = await ctl(*command, *right)
        assert (result.exit_code, "etag of-the-authority" in result.out) == (ExitCode.OK, True)
    none, periodic = controller.requests(domain_pb2.ChangeAuthorityRequest)
    assert (none.HasField("autonomy"), none.HasField("sync")) == (True, False)
    assert none.autonomy == authority_pb2.Autonomy()
    assert (periodic.HasField("autonomy"), periodic.sync.frequency.seconds) == (False, 60)


async def test_register_child_sends_its_options_and_reports_a_repeat(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    written = WriteReceipt(domain="region-a", positions=[{"sequence": 1}])
    replies = (domain_pb2.RegisterChildResponse(receipt=receipt) for receipt in (written, RECEIPT))
    controller.on(domain_pb2.RegisterChildRequest, *replies)
    ca, ca_file = CertificateTree(tmp_path).authorities["region-a"], tmp_path / "ca.pem"
    ca_file.write_bytes(to_pem(ca.certificates))
    command = ("federation", "register-child", "region-a", "--public-key", "ab" * 32)
    server = ("--server", await serve(controller))
    options = (
        "--ca-cert", str(ca_file), "--parent", "global", "--controller", "a", "--level", "regional",
        "--kind", "tenant", "--master-of-record", "m", "--autonomy", "none", "--sync", "manual",
    )  # fmt: skip

    assert "region-a: registered" in (await ctl(*command, *server, *options)).out
    assert "region-a: unchanged" in (await ctl(*command, *server)).out

    full, minimal = controller.requests(domain_pb2.RegisterChildRequest)
    assert full == domain_pb2.RegisterChildRequest(
        domain_id="region-a",
        spec={"parent": "global", "kind": "DOMAIN_KIND_TENANT"},
        controller="a",
        public_key=b"\xab" * 32,
        ca_certificate=to_der(ca.certificate),
        level="AUTHORITY_LEVEL_REGIONAL",
        master_of_record="m",
        autonomy={},
        sync={"mode": "SYNC_MODE_MANUAL"},
        request_id=full.request_id,
    )
    assert not minimal.HasField("autonomy")
    assert not minimal.HasField("sync")


async def test_a_domain_is_retired_only_with_a_confirmation(serve: Serve, controller: ScriptedController) -> None:
    controller.on(domain_pb2.RetireDomainRequest, domain_pb2.RetireDomainResponse(receipt=RECEIPT))
    command = ("federation", "retire", "a1", "--reason", "closed", "--server", await serve(controller))
    assert "add --yes" in (await ctl(*command)).err
    assert (await ctl(*command, "--subtree", "--yes")).exit_code == ExitCode.OK
    checked, sent = controller.requests(domain_pb2.RetireDomainRequest)
    assert (checked.validate_only, sent.validate_only, sent.include_subtree) == (True, False, True)
