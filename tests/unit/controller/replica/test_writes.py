import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import grpc
import pytest

from controller.auth.caller import Caller
from controller.errors.exceptions import (
    OUTCOME_UNKNOWN,
    ForwardedStatus,
    JournalClosed,
    NoRoute,
    ServiceError,
    WriteOutcomeUnknown,
)
from controller.eventlog.errors import LogUnavailable, OutcomeUnknown
from controller.replica.durability import DurabilityTracker
from controller.replica.journal import Journal
from controller.replica.node_rules import VERSIONS, check_autonomy
from controller.replica.writes import (
    MAX_REQUEST_ID_BYTES,
    ForwardedWriteResult,
    LocalWriteResult,
    WriteCall,
    WriteContext,
    Writer,
)
from federation.errors import AuthorityError, DomainOutOfScope, EtagMismatch, InvalidWrite, RequestIdReused
from federation.events.aspects import NODE_SPEC, POLICY
from federation.events.identifiers import Key, Lane, StreamId
from souverix.v1 import audit_pb2, authority_pb2, node_pb2, policy_pb2, receipt_pb2
from tests.support.fakes.memory_controller import MemoryController, root_controller
from tests.unit.controller.gated_log import CommitStored, GatedLog

METHOD = "/souverix.v1.PolicyService/UpdatePolicy"
MAY_WRITE_POLICIES = authority_pb2.Autonomy(can_modify_policies=True)


class Link:
    """Fake links that can be up or down, and that record their traffic."""

    def __init__(self) -> None:
        self.up: set[str] = set()
        self.sent: list[tuple[str, str, bytes, Caller]] = []
        self.failure: Exception | None = None

    def link_up(self, controller: str) -> bool:
        return controller in self.up

    def in_sync_since_s(self, controller: str) -> float | None:
        return None

    def measure_child_replay(self, controller: str) -> None:
        return None

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        return None

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        self.sent.append((controller, method, request, caller))
        if self.failure is not None:
            raise self.failure
        return b"their response"


class WriteHarness:
    """The write path of region-a's controller. Its child edge-a1 has its own controller, and edge-a2 does not."""

    def __init__(self, log: GatedLog) -> None:
        self.log = log
        self.link = Link()
        self.durability = DurabilityTracker()
        root = root_controller()
        self.region = MemoryController("region-a-control", "region-a", root.root_signer)
        zone = MemoryController("edge-a1-control", "edge-a1", root.root_signer)
        root.declare("region-a", "global", self.region, autonomy=MAY_WRITE_POLICIES)
        self.region.receive_from(root)
        self.region.declare("edge-a1", "region-a", zone)
        self.state = self.region.replayed()
        self.journal: Journal | None = None
        self.writer = Writer(
            self.state, self._journal, self.durability, self.link, "region-a", AsyncMock(return_value=[])
        )

    def _journal(self) -> Journal:
        if self.journal is None:
            raise JournalClosed("a standby")
        return self.journal

    async def start(self) -> None:
        lease = await self.log.campaign("r1", 5)
        head = await self.log.head()
        for commit in self.region.commits:
            head = await self.log.append(lease.leadership, head, commit.SerializeToString())
        self.journal = Journal(
            self.log,
            lease.leadership,
            head,
            self.state,
            self.region.identity,
            self.region.signer,
            "r1",
            lambda applied, commit, size: None,
        )

    def call(
        self,
        version: str = "v1",
        *,
        domain: str = "region-a",
        policy: str = "p1",
        decide: Callable[[WriteContext], None] | None = None,
        needs_authority: bool = True,
        principal: str = "user:alice",
        remaining_s: float | None = None,
        via: tuple[str, ...] = (),
        request_id: str = "",
        validate_only: bool = False,
        durable_at: str = "",
    ) -> WriteCall:
        subject = f"policies/{policy}"

        def put(context: WriteContext) -> None:
            context.write(domain, subject, POLICY, policy_pb2.PolicySpec(version=version))

        return WriteCall(
            caller=Caller(principal, "ipv4:127.0.0.1:9", remaining_s, via),
            method=METHOD,
            request=policy_pb2.UpdatePolicyRequest(
                policy=policy_pb2.Policy(name=f"domains/{domain}/{subject}"), request_id=request_id
            ),
            domain=domain,
            resource=f"domains/{domain}/{subject}",
            needs_authority=needs_authority,
            decide=decide or put,
            request_id=request_id,
            validate_only=validate_only,
            durable_at=durable_at,
        )

    async def receipt(self, call: WriteCall) -> receipt_pb2.WriteReceipt:
        executed = await self.writer.execute(call)
        assert isinstance(executed, LocalWriteResult)
        return executed.receipt

    def versions(self, domain: str = "region-a", policy: str = "p1") -> list[str]:
        key = Key(domain, f"policies/{policy}", POLICY)
        return [write.body().version for write in self.state.siblings(key)]

    def audited(self) -> list[audit_pb2.AuditRecord]:
        return [item.write.body() for item in self.state.audits]


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[WriteHarness]:
    log = GatedLog(tmp_path / "log.sqlite")
    await log.open(bytes(16))
    harness = WriteHarness(log)
    await harness.start()
    yield harness
    log.gate.set()
    if harness.journal is not None:
        await harness.journal.close()
    await log.close()


# Local writes.


async def test_receipt_identifies_where_and_by_whom_the_write_was_made(bench: WriteHarness) -> None:
    receipt = await bench.receipt(bench.call())
    assert (receipt.domain, receipt.controller, receipt.incarnation) == ("region-a", "region-a-control", "1")
    assert receipt.commit_offset == bench.state.next_offset - 1
    assert list(receipt.durable_at) == ["region-a"]
    assert not receipt.unconfirmed
    assert not receipt.repeated_request
    assert bench.versions() == ["v1"]


async def test_event_carries_the_callers_principal_and_request(bench: WriteHarness) -> None:
    await bench.receipt(bench.call(request_id="r1"))
    write = bench.state.winner(Key("region-a", "policies/p1", POLICY))
    assert write is not None
    assert (write.principal, write.request_id) == ("user:alice", "r1")


async def test_write_and_audit_entry_share_one_commit(bench: WriteHarness) -> None:
    receipt = await bench.receipt(bench.call(request_id="r1"))
    [record] = bench.audited()
    assert (record.principal, record.source) == ("user:alice", "ipv4:127.0.0.1:9")
    assert record.action == METHOD.lstrip("/")
    assert (record.resource, record.request_id) == ("domains/region-a/policies/p1", "r1")
    assert record.outcome == audit_pb2.AUDIT_OUTCOME_ALLOWED
    [item] = bench.state.audits
    assert bench.state.streams[item.stream].index.find_offset(1) == receipt.commit_offset


async def test_subtree_write_is_audited_in_the_affected_domain(bench: WriteHarness) -> None:
    bench.link.up = set()
    await bench.receipt(bench.call(domain="edge-a1"))
    [item] = bench.state.audits
    assert item.stream.domain == "edge-a1"


async def test_each_write_in_a_shared_commit_has_an_audit_entry(bench: WriteHarness) -> None:
    calls = [bench.call(policy=f"p{n}") for n in range(20)]
    await asyncio.gather(*(bench.writer.execute(call) for call in calls))
    assert sorted(record.resource for record in bench.audited()) == sorted(call.resource for call in calls)


async def test_rejected_write_changes_nothing_and_is_not_audited_as_allowed(bench: WriteHarness) -> None:
    def refuse(context: WriteContext) -> None:
        context.write("region-a", "policies/p1", POLICY, policy_pb2.PolicySpec(version="no"))
        raise EtagMismatch("read again")

    before = bench.state.next_offset
    with pytest.raises(EtagMismatch):
        await bench.writer.execute(bench.call(decide=refuse))
    assert (bench.versions(), bench.audited(), bench.state.next_offset) == ([], [], before)


async def test_validate_only_writes_nothing(bench: WriteHarness) -> None:
    before = bench.state.next_offset
    receipt = await bench.receipt(bench.call(validate_only=True, request_id="r1"))
    assert (bench.versions(), bench.audited(), bench.state.next_offset) == ([], [], before)
    assert (receipt.commit_offset, receipt.incarnation, list(receipt.durable_at)) == (0, "", [])
    assert not (await bench.receipt(bench.call(request_id="r1"))).repeated_request


async def test_standby_rejects_writes(bench: WriteHarness) -> None:
    journal, bench.journal = bench.journal, None
    with pytest.raises(JournalClosed):
        await bench.writer.execute(bench.call())
    bench.journal = journal


async def test_failed_append_is_reported_and_leaves_no_trace(bench: WriteHarness) -> None:
    bench.log.failures.append((LogUnavailable("away"), CommitStored.NOT_WRITTEN))
    with pytest.raises(LogUnavailable):
        await bench.writer.execute(bench.call(request_id="r1"))
    assert bench.versions() == []
    assert not (await bench.receipt(bench.call(request_id="r1"))).repeated_request


async def test_unknown_outcome_is_never_reported_as_a_failure(bench: WriteHarness) -> None:
    bench.log.failures.append((OutcomeUnknown("no answer"), CommitStored.WRITTEN))
    with pytest.raises(WriteOutcomeUnknown):
        await bench.writer.execute(bench.call(request_id="r1"))


async def test_overlong_request_id_is_rejected(bench: WriteHarness) -> None:
    with pytest.raises(InvalidWrite, match="request_id"):
        await bench.writer.execute(bench.call(request_id="x" * (MAX_REQUEST_ID_BYTES + 1)))


# Retries.


async def test_retried_request_executes_once_and_returns_the_original_result(bench: WriteHarness) -> None:
    first = await bench.receipt(bench.call("v1", request_id="r1"))
    again = await bench.receipt(bench.call("v2", request_id="r1"))
    assert again.repeated_request
    assert again.commit_offset == first.commit_offset
    assert list(again.durable_at) == ["region-a"]
    assert bench.versions() == ["v1"]
    assert len(bench.audited()) == 1


async def test_request_retried_within_one_commit_executes_once(bench: WriteHarness) -> None:
    calls = [bench.call(f"v{n}", request_id="r1") for n in range(3)]
    receipts = await asyncio.gather(*(bench.receipt(call) for call in calls))
    assert [r.repeated_request for r in receipts] == [False, True, True]
    assert {r.commit_offset for r in receipts} == {bench.state.next_offset - 1}
    assert all(list(r.durable_at) == ["region-a"] for r in receipts)
    assert bench.versions() == ["v0"]


async def test_retry_of_a_rejected_write_is_a_new_request(bench: WriteHarness) -> None:
    def refuse(_: WriteContext) -> None:
        raise EtagMismatch("read again")

    with pytest.raises(EtagMismatch):
        await bench.writer.execute(bench.call(decide=refuse, request_id="r1"))
    assert not (await bench.receipt(bench.call(request_id="r1"))).repeated_request


async def test_two_principals_may_use_one_request_id(bench: WriteHarness) -> None:
    await bench.receipt(bench.call("v1", request_id="r1"))
    other = await bench.receipt(bench.call("v2", request_id="r1", principal="user:bob"))
    assert not other.repeated_request
    assert bench.versions() == ["v2"]


@pytest.mark.parametrize("policy", ["p2", "p", "p11"])
async def test_request_id_reused_for_a_different_request_is_rejected(bench: WriteHarness, policy: str) -> None:
    await bench.receipt(bench.call(request_id="r1"))
    with pytest.raises(RequestIdReused) as exc_info:
        await bench.writer.execute(bench.call(policy=policy, request_id="r1"))
    assert exc_info.value.metadata == {"request_id": "r1"}


async def test_writes_without_a_request_id_are_never_deduplicated(bench: WriteHarness) -> None:
    await bench.receipt(bench.call("v1"))
    assert not (await bench.receipt(bench.call("v2"))).repeated_request
    assert bench.versions() == ["v2"]


async def test_retry_is_durable_only_where_all_its_events_are(bench: WriteHarness) -> None:
    def two_lanes(context: WriteContext) -> None:
        context.write("region-a", "policies/p1", POLICY, policy_pb2.PolicySpec())
        context.write("region-a", "nodes/n1", NODE_SPEC, node_pb2.NodeSpec())

    await bench.receipt(bench.call(decide=two_lanes, request_id="r1"))
    control = StreamId("region-a", bench.region.identity.origin, Lane.CONTROL)
    state = control._replace(lane=Lane.STATE)
    await bench.durability.advance("global", {control: 1})
    again = await bench.receipt(bench.call(decide=two_lanes, request_id="r1"))
    assert list(again.durable_at) == ["region-a"]
    await bench.durability.advance("global", {state: 1})
    again = await bench.receipt(bench.call(decide=two_lanes, request_id="r1"))
    assert list(again.durable_at) == ["region-a", "global"]


# Durability.


async def test_caller_can_wait_for_upstream_durability(bench: WriteHarness) -> None:
    stream = StreamId("region-a", bench.region.identity.origin, Lane.CONTROL)
    writing = asyncio.ensure_future(bench.receipt(bench.call(durable_at="global")))
    await asyncio.sleep(0)
    await bench.receipt(bench.call(policy="p2"))
    assert bench.versions() == ["v1"]
    assert not writing.done()
    await bench.durability.advance("global", {stream: 1})
    assert list((await asyncio.wait_for(writing, 60)).durable_at) == ["region-a", "global"]


async def test_level_that_is_not_reached_in_time_is_missing_from_the_receipt(bench: WriteHarness) -> None:
    receipt = await bench.receipt(bench.call(durable_at="global", remaining_s=0.02))
    assert list(receipt.durable_at) == ["region-a"]
    assert bench.versions() == ["v1"]


async def test_durability_level_outside_the_path_is_rejected_before_writing(bench: WriteHarness) -> None:
    with pytest.raises(InvalidWrite, match="region-a, global"):
        await bench.writer.execute(bench.call(durable_at="edge-a1"))
    assert bench.versions() == []


# Authority.


async def test_write_to_a_remote_domain_is_forwarded_while_the_link_is_up(bench: WriteHarness) -> None:
    bench.link.up = {"edge-a1-control"}
    call = bench.call(domain="edge-a1", request_id="r1")
    forwarded = await bench.writer.execute(call)
    assert forwarded == ForwardedWriteResult(b"their response")
    [(controller, method, request, caller)] = bench.link.sent
    assert (controller, method, caller) == ("edge-a1-control", METHOD, call.caller)
    assert policy_pb2.UpdatePolicyRequest.FromString(request).request_id == "r1"
    assert (bench.versions("edge-a1"), bench.audited()) == ([], [])


async def test_rejection_by_the_master_of_record_is_returned_to_the_caller(bench: WriteHarness) -> None:
    bench.link.up = {"edge-a1-control"}
    bench.link.failure = ForwardedStatus(grpc.StatusCode.ABORTED.value[0], "read again", b"")
    with pytest.raises(ForwardedStatus, match="read again"):
        await bench.writer.execute(bench.call(domain="edge-a1"))


async def test_write_under_autonomy_is_marked_unconfirmed_and_audited_as_such(bench: WriteHarness) -> None:
    receipt = await bench.receipt(bench.call(domain="edge-a1"))
    assert receipt.unconfirmed
    [write] = bench.state.siblings(Key("edge-a1", "policies/p1", POLICY))
    assert write.unconfirmed
    assert [record.reason for record in bench.audited()] == ["UNCONFIRMED"]


def set_a_version(context: WriteContext) -> None:
    check_autonomy(context, VERSIONS, "edge-a1")


async def test_write_beyond_autonomy_is_rejected_with_the_masters_name(bench: WriteHarness) -> None:
    """The writer's own flags count, not those of the domain in which it writes."""
    assert bench.state.authority.records["edge-a1"].autonomy.can_deploy_versions
    with pytest.raises(AuthorityError) as exc_info:
        await bench.writer.execute(bench.call(domain="edge-a1", decide=set_a_version))
    assert exc_info.value.metadata["master_of_record"] == "edge-a1-control"
    with pytest.raises(DomainOutOfScope):
        await bench.writer.execute(bench.call(domain="global"))
    assert bench.versions("edge-a1") == []


async def test_write_that_needs_no_authority_executes_locally(bench: WriteHarness) -> None:
    receipt = await bench.receipt(bench.call(domain="edge-a1", needs_authority=False))
    assert not receipt.unconfirmed


async def test_forwarder_is_trusted_only_within_its_subtree(bench: WriteHarness) -> None:
    with pytest.raises(DomainOutOfScope, match="edge-a1-control cannot forward"):
        await bench.writer.execute(bench.call(via=("edge-a1-control",)))
    with pytest.raises(DomainOutOfScope, match="nobody cannot forward"):
        await bench.writer.execute(bench.call(via=("nobody",)))
    assert await bench.receipt(bench.call(via=("global-control",)))


UNKNOWN = ServiceError(grpc.StatusCode.UNAVAILABLE, OUTCOME_UNKNOWN, "no answer came")
UNKNOWN_FURTHER_ON = ForwardedStatus(grpc.StatusCode.UNAVAILABLE.value[0], "no answer came", b"")
NOT_SENT = ServiceError(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", "not sent")
REFUSED = ForwardedStatus(grpc.StatusCode.ABORTED.value[0], "refused", b"")


@pytest.mark.parametrize("failure", [UNKNOWN, UNKNOWN_FURTHER_ON])
async def test_forwarded_write_with_unknown_outcome_never_executes_locally(
    bench: WriteHarness, failure: Exception
) -> None:
    bench.link.up, bench.link.failure = {"edge-a1-control"}, failure
    call = bench.call(domain="edge-a1", request_id="r1")
    with pytest.raises(type(failure)):
        await bench.writer.execute(call)
    bench.link.up, bench.link.failure = set(), None

    with pytest.raises(ServiceError, match="forwarded to edge-a1-control") as retry:
        await bench.writer.execute(call)
    assert (retry.value.code, retry.value.reason) == (grpc.StatusCode.UNAVAILABLE, OUTCOME_UNKNOWN)
    assert bench.versions("edge-a1") == []
    other = await bench.receipt(bench.call(domain="edge-a1", request_id="r2"))
    assert other.unconfirmed

    bench.link.up = {"edge-a1-control"}
    assert await bench.writer.execute(call) == ForwardedWriteResult(b"their response")


@pytest.mark.parametrize("failure", [NOT_SENT, REFUSED])
async def test_write_known_not_to_have_executed_remotely_may_execute_locally(
    bench: WriteHarness, failure: Exception
) -> None:
    bench.link.up, bench.link.failure = {"edge-a1-control"}, failure
    call = bench.call(domain="edge-a1", request_id="r1")
    with pytest.raises(type(failure)):
        await bench.writer.execute(call)
    bench.link.up = set()
    assert (await bench.receipt(call)).unconfirmed


async def test_write_executes_under_autonomy_if_a_later_hop_is_down(bench: WriteHarness) -> None:
    bench.link.up, bench.link.failure = {"edge-a1-control"}, NoRoute("edge-a1-control", "between")
    receipt = await bench.receipt(bench.call(domain="edge-a1", request_id="r1"))
    assert receipt.unconfirmed
    assert len(bench.link.sent) == 1
    with pytest.raises(AuthorityError, match="is unreachable") as exc_info:
        await bench.writer.execute(bench.call(domain="edge-a1", decide=set_a_version))
    assert exc_info.value.metadata["master_of_record"] == "edge-a1-control"


async def test_undelivered_retry_does_not_clear_an_earlier_unknown_outcome(bench: WriteHarness) -> None:
    call = bench.call(domain="edge-a1", request_id="r1")
    bench.link.up, bench.link.failure = {"edge-a1-control"}, UNKNOWN
    with pytest.raises(ServiceError):
        await bench.writer.execute(call)
    for failure in (NoRoute("edge-a1-control", "between"), NOT_SENT):
        bench.link.failure = failure
        with pytest.raises(ServiceError):
            await bench.writer.execute(call)
    bench.link.up = set()
    with pytest.raises(ServiceError, match="may have been executed there"):
        await bench.writer.execute(call)
    assert bench.versions("edge-a1") == []
