"""Takes reports that a relay stored for a node while the controller was not reachable.

The relay is not trusted. A batch is applied only if all of it is valid and the node's pinned key has signed it. The
node does not count as linked or heard by this.
"""

from __future__ import annotations

from functools import partial

from controller.auth.client_identity import current_client
from controller.fleet.attestation.bindings import read_active_binding, tls_key_hash
from controller.fleet.facts import Home
from controller.nodelink.agent_keys import is_bound_to_certificate, pinned_key
from controller.nodelink.handshake import ConnectionRejected, check_names, find_home
from controller.nodelink.incidents import is_backlog_refused
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.report_events import (
    CheckedReport,
    NodeMoved,
    Reporter,
    checked,
    draft_reports,
    highest_report,
    newest_values,
)
from controller.nodelink.reports import ProtocolBroken, chunks_of
from controller.nodelink.staging import Staging, Violation, evidence_of
from controller.replica.blobs import BlobStoreError
from controller.replica.journal import Journal
from controller.replica.owners import ContentClaim
from controller.replica.retrying_commits import commit, wait_for_log_space
from federation.errors import InvalidWrite
from federation.events.aspects import LINK_STATE
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.agent_proofs import MAX_CUSTODY_REPORTS
from souverix.v1 import reconnect_pb2


class Deposits:
    """Takes the deposits of relays for one replica."""

    def __init__(self, link_manager: LinkManager) -> None:
        self._link_manager = link_manager

    async def take(
        self, relay: str, peer: str, journal: Journal, deposit: relay_pb2.Deposit
    ) -> relay_pb2.DepositAck:
        """Returns the result of a deposit once it is durable. `peer` is the relay. Raises `ProtocolBroken`."""
        batch = deposit.batch
        if not 0 < len(batch.reports) <= MAX_CUSTODY_REPORTS:
            raise ProtocolBroken(
                f"a deposit holds {len(batch.reports)} reports; 1 to {MAX_CUSTODY_REPORTS} are allowed"
            )
        ack = relay_pb2.DepositAck(node=deposit.node, source=deposit.source)
        try:
            home = self._home(relay, deposit)
            key = self._key(home, deposit)
        except _Postponed as refusal:
            ack.problem = str(refusal)
            return ack
        facts = self._link_manager.replica.state
        binding = read_active_binding(facts, home.domain, deposit.node)
        # A copy of the disk has the agent's key, and a relay accepts its earlier certificate.
        if binding is not None and batch.tls_key_hash != tls_key_hash(binding):
            ack.sequence = highest_report(facts, home.domain, deposit.node, deposit.source)
            ack.problem = (
                f"nothing says that these reports came with the key in the TPM of {deposit.node}"
            )
            return ack
        staging = Staging(deposit.node, deposit.source, batch.first_sequence)
        before = staging.staged
        try:
            staging.take(batch)
            staging.check_custody(
                batch.signature,
                lambda message, signature: self._link_manager.verifier.verify(
                    key, message, signature
                ),
            )
        except Violation as violation:
            ack.problem = str(violation)
            incident = reconnect_pb2.ReconnectIncident(
                kind=reconnect_pb2.INCIDENT_KIND_DEPOSIT_REJECTED,
                evidence=f"relay {relay} kept for {deposit.node} what its agent did not sign: {violation.evidence}",
                source=peer,
                reason=violation.reason,
                relay=relay,
                backlog=evidence_of(before, batch, key),
            )
            # Any relay can name the node. Without TLS, nobody has a name to blame.
            if (caller := current_client()) is not None:
                await self._link_manager.record_caller_incident(caller.identity, incident, journal)
            else:
                await self._link_manager.record_incident(
                    home.domain, deposit.node, incident, journal
                )
            return ack
        await self._commit(home, staging, journal, ack)
        return ack

    def _home(self, relay: str, deposit: relay_pb2.Deposit) -> Home:
        """Returns the home of the deposit's node. Raises `_Postponed`."""
        facts = self._link_manager.replica.state
        try:
            check_names(deposit.node, deposit.source)
            home = find_home(facts, self._link_manager.controller, deposit.node)
        except ConnectionRejected as refusal:
            raise _Postponed(str(refusal)) from refusal
        if home is None:
            raise _Postponed(f"{deposit.node} is not known here")
        if is_backlog_refused(facts, home.domain, deposit.node):
            raise _Postponed(
                f"{deposit.node} is isolated: no report of it is taken until it is released"
            )
        recorded = LINK_STATE.read(facts, home.domain, f"nodes/{deposit.node}")
        if deposit.node != relay and (recorded is None or recorded.relay != relay):
            raise _Postponed(f"{deposit.node} did not come through relay {relay} last")
        return home

    def _key(self, home: Home, deposit: relay_pb2.Deposit) -> bytes:
        """Returns the key that must have signed the deposit. Raises `_Postponed`."""
        facts = self._link_manager.replica.state
        key = pinned_key(facts, home.domain, deposit.node)
        if not key:
            raise _Postponed(f"no key of {deposit.node} is pinned")
        if self._link_manager.authenticator is not None and not is_bound_to_certificate(
            facts, self._link_manager.replica.revocations, home.domain, deposit.node
        ):
            raise _Postponed(
                f"no certificate has vouched for the key of {deposit.node} yet, or the one that did was revoked"
            )
        return key

    async def _commit(
        self, home: Home, staging: Staging, journal: Journal, ack: relay_pb2.DepositAck
    ) -> None:
        """Commits the new reports of a verified batch. Stops at one that lacks its blobs here, or must wait."""
        at = Reporter(home.domain, staging.node, staging.source)
        highest = ack.sequence = highest_report(self._link_manager.replica.state, *at)
        if staging.first > highest + 1:
            ack.problem = f"report {staging.first} came where {highest + 1} was expected"
            return
        new: list[CheckedReport] = []
        try:
            for raw in staging.reports[highest + 1 - staging.first :]:
                report = nodelink_pb2.Report.FromString(raw)
                chunks = (
                    ContentClaim(home.domain, digest) for digest in chunks_of(report.inventory)
                )
                if await self._link_manager.blobs.missing_for_owners(chunks):
                    ack.problem = (
                        f"report {report.sequence} names blobs that only the node can bring"
                    )
                    break
                new.append(checked(report))
            await wait_for_log_space(lambda: self._link_manager.replica.log_storage)
            draft = partial(
                draft_reports,
                budgets=self._link_manager.budgets,
                reporter=at,
                newest=newest_values(new),
            )
            while new:
                drafted = await commit(journal, partial(draft, reports=new))
                new = new[drafted.reports :]
                ack.sequence += drafted.reports
                if drafted.wait_s:
                    ack.problem = (
                        f"{staging.node} sends too many or invalid reports; the rest must wait"
                    )
                    return
        except (NodeMoved, InvalidWrite, BlobStoreError, OSError) as error:
            ack.problem = str(error)


class _Postponed(Exception):
    """A deposit cannot be taken now, but it violates nothing."""
