"""Records reconnect incidents, such as a wrong key, a duplicate agent, or a backlog that was tampered with.

The `reconnect_incident` records and their audit entries are rate-limited. A node whose backlog is rejected is
quarantined.
"""

from collections import OrderedDict
from typing import Any

from controller.fleet.audit.entries import write_audit
from controller.fleet.lifecycle.stages import ISOLATED, TRANSITIONS, LifecycleTrigger, get_lifecycle_stage
from controller.fleet.lifecycle.transitions import TransitionRequest, apply_transition
from controller.fleet.state_view import StateView, exists, timestamp
from controller.replica.journal import Journal
from controller.replica.retrying_commits import commit
from controller.scheduling.token_bucket import TokenBucket
from federation.events.aspects import LIFECYCLE, RECONNECT_INCIDENT
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.formatting import enum_name
from souverix.trust.identity import Identity
from souverix.v1 import audit_pb2, reconnect_pb2

#: Rate and burst at which incidents are recorded. Incidents replicate to all upstream controllers, so callers must not
#: be able to flood the log with them.
INCIDENTS_PER_S = 1.0
INCIDENTS_BURST = 50

#: Burst limit per node or caller, refilled at one incident per `DEDUP_WINDOW_S`. Prevents a single caller from
#: exhausting the global limit and hiding other incidents.
INCIDENTS_BURST_PER_NODE = 10

#: Minimum interval between records of the same incident for one node. A rejected agent retries every 30 seconds.
DEDUP_WINDOW_S = 600.0

#: Capacity of the deduplication cache.
MAX_DEDUP_ENTRIES = 10_000

#: The quarantine exit condition for a node whose backlog was rejected.
EXIT_CONDITION = "the agent's state directory has been verified, or has been discarded along with its key"


class IncidentRecorder:
    """Records the incidents of one replica. Times are monotonic seconds."""

    def __init__(self, now_s: float) -> None:
        self._global_limiter = TokenBucket(INCIDENTS_PER_S, INCIDENTS_BURST, now_s)
        self._record_times_s: OrderedDict[tuple[str, int, str], float] = OrderedDict()
        self._caller_limiters: OrderedDict[str, TokenBucket] = OrderedDict()

    async def record(
        self, journal: Journal, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident, now_s: float
    ) -> bool:
        """Records `incident` for `node` unless it is a duplicate or rate-limited. Returns whether it was recorded."""
        if not self._admit(node, incident, now_s):
            return False
        await commit(journal, lambda proposal: _draft_incident(proposal, domain, node, incident))
        return True

    async def audit(
        self, journal: Journal, caller: Identity, incident: reconnect_pb2.ReconnectIncident, now_s: float
    ) -> None:
        """Writes only an audit entry, for a `caller` that is not one of this controller's nodes. Rate limits apply."""
        if self._admit(str(caller), incident, now_s):
            domain = journal.identity.domain
            record = _build_audit_record(caller.principal, f"domains/{domain}", incident)
            await commit(journal, lambda proposal: write_audit(proposal, record, domain=domain))

    def _admit(self, name: str, incident: reconnect_pb2.ReconnectIncident, now_s: float) -> bool:
        """Returns whether an incident passes deduplication and rate limiting, and if so counts it against the
        limits.
        """
        key = (name, int(incident.kind), incident.reason + incident.offered_key_id)
        last_recorded_s = self._record_times_s.get(key)
        if last_recorded_s is not None and now_s - last_recorded_s < DEDUP_WINDOW_S:
            return False
        caller_limiter = self._caller_limiters.get(name) or TokenBucket(
            1 / DEDUP_WINDOW_S, INCIDENTS_BURST_PER_NODE, now_s
        )
        if caller_limiter.wait_s(now_s) or not self._global_limiter.take(now_s):
            return False
        caller_limiter.take(now_s)
        _put_lru(self._caller_limiters, name, caller_limiter)
        _put_lru(self._record_times_s, key, now_s)
        return True

    async def reject_backlog(
        self, journal: Journal, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident
    ) -> None:
        """Records `incident` for a rejected backlog and quarantines `node`. This is never rate-limited."""
        await commit(journal, lambda proposal: _draft_backlog_rejection(proposal, domain, node, incident))

    async def resolve(self, journal: Journal, domain: str, node: str) -> None:
        """Resolves the node's open incident, if any, after a successful reconnect."""
        await commit(journal, lambda proposal: draft_resolution(proposal, domain, node))


def _put_lru(table: OrderedDict[Any, Any], key: object, value: object) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > MAX_DEDUP_ENTRIES:
        table.popitem(last=False)


def find_open_incident(state_view: StateView, domain: str, node: str) -> reconnect_pb2.ReconnectIncident | None:
    """Returns the last incident of a node, or None if there is none or it is resolved."""
    incident: reconnect_pb2.ReconnectIncident | None = RECONNECT_INCIDENT.read(state_view, domain, f"nodes/{node}")
    return None if incident is None or incident.HasField("resolve_time") else incident


def is_backlog_rejected(state_view: StateView, domain: str, node: str) -> bool:
    """Returns whether a node is still isolated because its backlog was rejected."""
    incident = find_open_incident(state_view, domain, node)
    if incident is None or incident.kind != reconnect_pb2.INCIDENT_KIND_BACKLOG_REJECTED:
        return False
    return is_isolated(state_view, domain, node)


def is_isolated(state_view: StateView, domain: str, node: str) -> bool:
    """Returns whether a node is isolated, for any reason."""
    return get_lifecycle_stage(LIFECYCLE.read(state_view, domain, f"nodes/{node}")) in ISOLATED


def draft_resolution(
    proposal: Proposal,
    domain: str,
    node: str,
    *,
    principal: str = "",
    request_id: str = "",
    request_digest: bytes = b"",
) -> None:
    """Marks the node's open incident, if any, as resolved.

    `principal`, `request_id` and `request_digest` identify the API request that resolves the incident. By default, the
    write is attributed to this controller.
    """
    incident = find_open_incident(proposal, domain, node)
    if incident is None:
        return
    resolved_incident = reconnect_pb2.ReconnectIncident()
    resolved_incident.CopyFrom(incident)
    resolved_incident.resolve_time.CopyFrom(timestamp(proposal.wall_ms))
    proposal.write(
        domain,
        f"nodes/{node}",
        RECONNECT_INCIDENT,
        resolved_incident,
        principal=principal or f"controller:{proposal.identity.controller}",
        request_id=request_id,
        request_digest=request_digest,
    )


def _draft_incident(proposal: Proposal, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident) -> None:
    subject, controller = f"nodes/{node}", proposal.identity.controller
    if not exists(proposal, domain, subject):
        return
    incident.time.CopyFrom(timestamp(proposal.wall_ms))
    authority_record = proposal.state.authority.records.get(domain)
    # A rejected-backlog incident blocks the node's reports, so a later incident must not overwrite it.
    if not is_backlog_rejected(proposal, domain, node):
        proposal.write(
            domain,
            subject,
            RECONNECT_INCIDENT,
            incident,
            principal=f"controller:{controller}",
            unconfirmed=authority_record is None or authority_record.master_of_record != controller,
        )
    audit_record = _build_audit_record(f"node:{node}", f"domains/{domain}/{subject}", incident)
    write_audit(proposal, audit_record, domain=domain)


def _build_audit_record(
    principal: str, resource: str, incident: reconnect_pb2.ReconnectIncident
) -> audit_pb2.AuditRecord:
    kind = enum_name(reconnect_pb2.IncidentKind.DESCRIPTOR, incident.kind)
    return audit_pb2.AuditRecord(
        principal=principal,
        action="node.reconnect",
        resource=resource,
        source=incident.source,
        outcome=audit_pb2.AUDIT_OUTCOME_DENIED,
        reason=incident.reason or kind,
        message=incident.evidence,
        details=_build_audit_details(incident),
    )


def _build_audit_details(incident: reconnect_pb2.ReconnectIncident) -> dict[str, str]:
    """Returns the incident's non-empty evidence fields, for its audit entry."""
    backlog = incident.backlog
    details = {
        "key_id": backlog.key_id or incident.offered_key_id,
        "relay": incident.relay,
        "linked_source": incident.linked_source,
        "certificate": incident.certificate,
        "agent_source": backlog.agent_source,
        "agent_instance_id": backlog.agent_instance_id,
        "chunk": str(backlog.chunk) if incident.HasField("backlog") else "",
        "chunk_digest": backlog.chunk_digest.hex(),
        "chain_computed": backlog.chain_computed.hex(),
        "chain_claimed": backlog.chain_claimed.hex(),
    }
    return {name: value for name, value in details.items() if value}


def _draft_backlog_rejection(
    proposal: Proposal, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident
) -> None:
    _draft_incident(proposal, domain, node, incident)
    key = Key(domain, f"nodes/{node}", LIFECYCLE)
    lifecycle = key.read(proposal)
    if (get_lifecycle_stage(lifecycle), LifecycleTrigger.QUARANTINE) not in TRANSITIONS:
        return
    principal = f"controller:{proposal.identity.controller}"
    request = TransitionRequest(
        LifecycleTrigger.QUARANTINE,
        f"the node's report backlog was rejected: {incident.reason}",
        exit_condition=EXIT_CONDITION,
        decided_by=principal,
    )
    proposal.write(*key, apply_transition(lifecycle, request, proposal.wall_ms), principal=principal)
