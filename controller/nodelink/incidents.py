"""Records incidents of returning nodes: wrong keys, two agents of one node, a backlog that was tampered with.

Writes the `reconnect_incident` facts and their audit entries at a limited rate. Isolates a node whose backlog was refused.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from controller.fleet.audit.entries import write_audit
from controller.fleet.facts import Facts, exists, timestamp
from controller.fleet.lifecycle.stages import ISOLATED, TRANSITIONS, Trigger, stage_of
from controller.fleet.lifecycle.transitions import TransitionRequest, transit
from controller.replica.journal import Journal
from controller.replica.retrying_commits import commit
from controller.scheduling.token_bucket import TokenBucket
from federation.events.aspects import LIFECYCLE, RECONNECT_INCIDENT
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.formatting import enum_name
from souverix.trust.identity import Identity
from souverix.v1 import audit_pb2, reconnect_pb2

#: Rate (per second) and burst of recorded incidents. Each incident is sent to every level above, so callers must not be
#: able to cause many.
INCIDENTS_PER_S = 1.0
INCIDENTS_BURST = 50

#: Incidents of one node or caller that may be recorded at once. Then it gets one in `REPEATED_AFTER_S`, so that it
#: cannot use up the rate of all, and hide the incidents of others.
INCIDENTS_BURST_PER_NODE = 10

#: Time between two records of the same incident of one node. A rejected agent tries again every 30 seconds.
REPEATED_AFTER_S = 600.0

#: Incidents remembered to detect repeats.
MAX_REMEMBERED = 10_000

#: The condition for releasing a node whose backlog was refused.
EXIT_CONDITION = "the node's state directory is found sound, or is given up with its key"


class Incidents:
    """Records the incidents of one replica. Times are monotonic seconds."""

    def __init__(self, now_s: float) -> None:
        self._rate = TokenBucket(INCIDENTS_PER_S, INCIDENTS_BURST, now_s)
        self._recorded: OrderedDict[tuple[str, int, str], float] = OrderedDict()
        self._rates: OrderedDict[str, TokenBucket] = OrderedDict()

    async def record(
        self,
        journal: Journal,
        domain: str,
        node: str,
        incident: reconnect_pb2.ReconnectIncident,
        now_s: float,
    ) -> bool:
        """Records an incident, unless it is a repeat or the rate limit is reached. Returns whether it was recorded."""
        if not self._admit(node, incident, now_s):
            return False
        await commit(journal, lambda proposal: _draft(proposal, domain, node, incident))
        return True

    async def audit(
        self,
        journal: Journal,
        caller: Identity,
        incident: reconnect_pb2.ReconnectIncident,
        now_s: float,
    ) -> None:
        """Audits the incident of a caller that is no node of this controller, within the same limits."""
        if self._admit(str(caller), incident, now_s):
            domain = journal.identity.domain
            record = _audit_record(caller.principal, f"domains/{domain}", incident)
            await commit(journal, lambda proposal: write_audit(proposal, record, domain=domain))

    def _admit(self, name: str, incident: reconnect_pb2.ReconnectIncident, now_s: float) -> bool:
        key = (name, int(incident.kind), incident.reason + incident.offered_key_id)
        earlier_s = self._recorded.get(key)
        if earlier_s is not None and now_s - earlier_s < REPEATED_AFTER_S:
            return False
        own = self._rates.get(name) or TokenBucket(
            1 / REPEATED_AFTER_S, INCIDENTS_BURST_PER_NODE, now_s
        )
        if own.wait_s(now_s) or not self._rate.take(now_s):
            return False
        own.take(now_s)
        _remember(self._rates, name, own)
        _remember(self._recorded, key, now_s)
        return True

    async def refuse_backlog(
        self, journal: Journal, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident
    ) -> None:
        """Records a refused backlog and isolates its node. No rate limit applies: each refusal must isolate."""
        await commit(journal, lambda proposal: _draft_refusal(proposal, domain, node, incident))

    async def resolve(self, journal: Journal, domain: str, node: str) -> None:
        """Marks a node's open incident, if any, as resolved, because the node returned correctly."""
        await commit(journal, lambda proposal: draft_resolution(proposal, domain, node))


def _remember(table: OrderedDict[Any, Any], key: object, value: object) -> None:
    table[key] = value
    table.move_to_end(key)
    if len(table) > MAX_REMEMBERED:
        table.popitem(last=False)


def open_incident(facts: Facts, domain: str, node: str) -> reconnect_pb2.ReconnectIncident | None:
    """Returns the last incident of a node, or None if there is none or it is resolved."""
    incident: reconnect_pb2.ReconnectIncident | None = RECONNECT_INCIDENT.read(
        facts, domain, f"nodes/{node}"
    )
    return None if incident is None or incident.HasField("resolve_time") else incident


def is_backlog_refused(facts: Facts, domain: str, node: str) -> bool:
    """Returns whether a node is still isolated because its backlog was refused."""
    incident = open_incident(facts, domain, node)
    if incident is None or incident.kind != reconnect_pb2.INCIDENT_KIND_BACKLOG_REJECTED:
        return False
    return is_isolated(facts, domain, node)


def is_isolated(facts: Facts, domain: str, node: str) -> bool:
    """Returns whether a node is isolated, for any reason."""
    return stage_of(LIFECYCLE.read(facts, domain, f"nodes/{node}")) in ISOLATED


def draft_resolution(
    proposal: Proposal,
    domain: str,
    node: str,
    *,
    principal: str = "",
    request_id: str = "",
    request_digest: bytes = b"",
) -> None:
    """Writes that the open incident of a node, if any, is resolved."""
    incident = open_incident(proposal, domain, node)
    if incident is None:
        return
    resolved = reconnect_pb2.ReconnectIncident()
    resolved.CopyFrom(incident)
    resolved.resolve_time.CopyFrom(timestamp(proposal.wall_ms))
    proposal.write(
        domain,
        f"nodes/{node}",
        RECONNECT_INCIDENT,
        resolved,
        principal=principal or f"controller:{proposal.identity.controller}",
        request_id=request_id,
        request_digest=request_digest,
    )


def _draft(
    proposal: Proposal, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident
) -> None:
    subject, controller = f"nodes/{node}", proposal.identity.controller
    if not exists(proposal, domain, subject):
        return
    incident.time.CopyFrom(timestamp(proposal.wall_ms))
    record = proposal.state.authority.records.get(domain)
    # The incident of a refused backlog keeps the node's reports out. A later one must not lift that.
    if not is_backlog_refused(proposal, domain, node):
        proposal.write(
            domain,
            subject,
            RECONNECT_INCIDENT,
            incident,
            principal=f"controller:{controller}",
            unconfirmed=record is None or record.master_of_record != controller,
        )
    audited = _audit_record(f"node:{node}", f"domains/{domain}/{subject}", incident)
    write_audit(proposal, audited, domain=domain)


def _audit_record(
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
        details=_audit_details(incident),
    )


def _audit_details(incident: reconnect_pb2.ReconnectIncident) -> dict[str, str]:
    """Returns the details of an audit entry."""
    backlog = incident.backlog
    details = {
        "key_id": backlog.key_id or incident.offered_key_id,
        "relay": incident.relay,
        "linked_source": incident.linked_source,
        "certificate": incident.certificate,
        "agent_source": backlog.agent_source,
        "run": backlog.run,
        "chunk": str(backlog.chunk) if incident.HasField("backlog") else "",
        "chunk_digest": backlog.chunk_digest.hex(),
        "chain_computed": backlog.chain_computed.hex(),
        "chain_claimed": backlog.chain_claimed.hex(),
    }
    return {name: value for name, value in details.items() if value}


def _draft_refusal(
    proposal: Proposal, domain: str, node: str, incident: reconnect_pb2.ReconnectIncident
) -> None:
    _draft(proposal, domain, node, incident)
    key = Key(domain, f"nodes/{node}", LIFECYCLE)
    recorded = key.read(proposal)
    if (stage_of(recorded), Trigger.QUARANTINE) not in TRANSITIONS:
        return
    principal = f"controller:{proposal.identity.controller}"
    request = TransitionRequest(
        Trigger.QUARANTINE,
        f"the backlog was refused: {incident.reason}",
        exit_condition=EXIT_CONDITION,
        decided_by=principal,
    )
    proposal.write(*key, transit(recorded, request, proposal.wall_ms), principal=principal)
