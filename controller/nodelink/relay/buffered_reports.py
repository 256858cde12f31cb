"""Accepts batches of reports that a relay buffered for a node while the controller was unreachable.

The relay is not trusted. A batch is only applied if it is entirely valid and signed with the node's pinned key. A
buffered batch does not affect the node's connectivity mode or last-seen time.
"""

from functools import partial

from controller.auth.client_identity import get_current_client
from controller.content.blobs import BlobStoreError
from controller.content.owners import ContentClaim
from controller.fleet.attestation.bindings import read_active_binding, tls_key_hash
from controller.fleet.state_view import NodePlacement
from controller.nodelink.agent_keys import is_bound_to_certificate, pinned_key
from controller.nodelink.handshake import ConnectionRejected, check_names, locate_served_node
from controller.nodelink.incidents import is_backlog_rejected
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.report_events import (
    CheckedReport,
    NodeMoved,
    Reporter,
    draft_reports,
    get_latest_snapshot_sequences,
    last_report_sequence,
    sanitize_report,
)
from controller.nodelink.reports import LinkProtocolError, get_inventory_chunk_digests
from controller.nodelink.staging import BacklogViolation, StagedBacklog, build_backlog_evidence
from controller.replica.journal import Journal
from controller.replica.retrying_commits import commit, wait_for_log_space
from federation.errors import InvalidWrite
from federation.events.aspects import LINK_STATE
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.agent_proofs import MAX_CUSTODY_REPORTS
from souverix.v1 import reconnect_pb2


class BufferedReportsHandler:
    """Verifies and commits the buffered batches that a replica receives from relays."""

    def __init__(self, link_manager: LinkManager) -> None:
        self._link_manager = link_manager

    async def handle(
        self, relay: str, peer: str, journal: Journal, buffered_reports: relay_pb2.BufferedReports
    ) -> relay_pb2.BufferedReportsAck:
        """Verifies and commits a batch of node reports that a relay buffered, and returns its
        acknowledgement.

        `peer` is the relay's network address.

        Raises:
            LinkProtocolError: If the batch is empty or has too many reports.
        """
        batch = buffered_reports.batch
        if not 0 < len(batch.reports) <= MAX_CUSTODY_REPORTS:
            raise LinkProtocolError(
                f"a batch of reports buffered by a relay must contain 1 to {MAX_CUSTODY_REPORTS} "
                f"reports, got {len(batch.reports)}"
            )
        ack = relay_pb2.BufferedReportsAck(node=buffered_reports.node, source=buffered_reports.source)
        try:
            placement = self._require_placement(relay, buffered_reports)
            key = self._require_agent_key(placement, buffered_reports)
        except _BufferedReportsDeferred as error:
            ack.problem = str(error)
            return ack
        state_view = self._link_manager.replica.state
        binding = read_active_binding(state_view, placement.domain, buffered_reports.node)
        # A cloned disk contains the agent key, and the relay may still accept the node's earlier certificate.
        if binding is not None and batch.tls_key_hash != tls_key_hash(binding):
            ack.sequence = last_report_sequence(
                state_view, placement.domain, buffered_reports.node, buffered_reports.source
            )
            ack.problem = f"the reports of node {buffered_reports.node} were not submitted with its TPM-bound key"
            return ack
        staged_backlog = StagedBacklog(buffered_reports.node, buffered_reports.source, batch.first_sequence)
        progress = staged_backlog.progress
        try:
            staged_backlog.add_chunk(batch)
            staged_backlog.verify_custody_signature(
                batch.signature, lambda message, signature: self._link_manager.verifier.verify(key, message, signature)
            )
        except BacklogViolation as violation:
            ack.problem = str(violation)
            incident = reconnect_pb2.ReconnectIncident(
                kind=reconnect_pb2.INCIDENT_KIND_BUFFERED_REPORTS_REJECTED,
                evidence=f"relay {relay} forwarded reports for node {buffered_reports.node} that failed "
                f"verification: {violation.evidence}",
                source=peer,
                reason=violation.reason,
                relay=relay,
                backlog=build_backlog_evidence(progress, batch, key),
            )
            # A relay can claim any node ID, so attribute the incident to the caller, unless it is anonymous (no TLS).
            if (caller := get_current_client()) is not None:
                await self._link_manager.record_caller_incident(caller.identity, incident, journal)
            else:
                await self._link_manager.record_incident(placement.domain, buffered_reports.node, incident, journal)
            return ack
        await self._commit(placement, staged_backlog, journal, ack)
        return ack

    def _require_placement(self, relay: str, buffered_reports: relay_pb2.BufferedReports) -> NodePlacement:
        """Returns the node's location. Raises `_BufferedReportsDeferred` if this relay may not submit the node's
        reports now.
        """
        state_view = self._link_manager.replica.state
        try:
            check_names(buffered_reports.node, buffered_reports.source)
            placement = locate_served_node(state_view, self._link_manager.controller, buffered_reports.node)
        except ConnectionRejected as error:
            raise _BufferedReportsDeferred(str(error)) from error
        if placement is None:
            raise _BufferedReportsDeferred(f"node {buffered_reports.node} not found")
        if is_backlog_rejected(state_view, placement.domain, buffered_reports.node):
            raise _BufferedReportsDeferred(
                f"node {buffered_reports.node} is isolated; its reports are rejected until it is released"
            )
        link_state = LINK_STATE.read(state_view, placement.domain, f"nodes/{buffered_reports.node}")
        if buffered_reports.node != relay and (link_state is None or link_state.relay != relay):
            raise _BufferedReportsDeferred(
                f"the last connection of node {buffered_reports.node} was not through relay {relay}"
            )
        return placement

    def _require_agent_key(self, placement: NodePlacement, buffered_reports: relay_pb2.BufferedReports) -> bytes:
        """Returns the key that must have signed the relayed reports. Raises `_BufferedReportsDeferred` if no key is
        trusted.
        """
        state_view = self._link_manager.replica.state
        key = pinned_key(state_view, placement.domain, buffered_reports.node)
        if not key:
            raise _BufferedReportsDeferred(f"node {buffered_reports.node} has no pinned agent key")
        if self._link_manager.authenticator is not None and not is_bound_to_certificate(
            state_view, self._link_manager.replica.revocations, placement.domain, buffered_reports.node
        ):
            raise _BufferedReportsDeferred(
                f"the agent key of node {buffered_reports.node} is not bound to a certificate, "
                "or the certificate was revoked"
            )
        return key

    async def _commit(
        self,
        placement: NodePlacement,
        staged_backlog: StagedBacklog,
        journal: Journal,
        ack: relay_pb2.BufferedReportsAck,
    ) -> None:
        """Commits the new reports of a verified batch, up to the first report that is throttled or has
        missing blobs.
        """
        reporter = Reporter(placement.domain, staged_backlog.node, staged_backlog.source)
        last_committed = ack.sequence = last_report_sequence(self._link_manager.replica.state, *reporter)
        if staged_backlog.first > last_committed + 1:
            ack.problem = f"report is out of sequence: expected {last_committed + 1}, got {staged_backlog.first}"
            return
        new_reports: list[CheckedReport] = []
        try:
            for encoded_report in staged_backlog.reports[last_committed + 1 - staged_backlog.first :]:
                report = nodelink_pb2.Report.FromString(encoded_report)
                chunks = (
                    ContentClaim(placement.domain, digest) for digest in get_inventory_chunk_digests(report.inventory)
                )
                if await self._link_manager.blobs.missing_for_owners(chunks):
                    ack.problem = f"report {report.sequence} references blobs that the node must upload itself"
                    break
                new_reports.append(sanitize_report(report))
            await wait_for_log_space(lambda: self._link_manager.replica.log_storage)
            draft = partial(
                draft_reports,
                budgets=self._link_manager.budgets,
                reporter=reporter,
                gauges=self._link_manager.gauges.outbox,
                newest=get_latest_snapshot_sequences(new_reports),
            )
            while new_reports:
                result = await commit(journal, partial(draft, reports=new_reports))
                new_reports = new_reports[result.reports :]
                ack.sequence += result.reports
                if result.wait_s:
                    ack.problem = (
                        f"node {staged_backlog.node} is throttled for sending excessive or invalid reports; "
                        "the remaining reports are deferred"
                    )
                    return
        except (NodeMoved, InvalidWrite, BlobStoreError, OSError) as error:
            ack.problem = str(error)


class _BufferedReportsDeferred(Exception):
    """Raised when a buffered batch cannot be accepted yet. This is not a protocol violation."""
