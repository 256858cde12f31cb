"""Replaces this controller's signing key when the file of the next key exists, and audits the replacement."""

from __future__ import annotations

import asyncio
from functools import partial

from controller.replica.journal import Journal
from controller.replica.reconciler import Outcome, Reconciler
from controller.replica.replica import Replica
from controller.replica.writes import write_audit
from federation.writes.proposal import Proposal
from souverix.v1 import audit_pb2

#: Seconds between two checks of the next key's file. So a new key is in force within seconds.
POLL_INTERVAL_S = 2.0


class KeyRotation(Reconciler[str]):
    """The key rotation of one replica. Its only key is this controller's id."""

    def begin(self) -> None:
        """Adds this controller."""
        self.queue.add(self.me)

    async def reconcile(self, key: str) -> Outcome:
        """See `Reconciler.reconcile`."""
        signer = self.replica.signer
        await asyncio.to_thread(signer.reload)
        self.replica.follow_keys()
        if signer.next is None or self.state.keys.knows(key, signer.next.key_id):
            return POLL_INTERVAL_S
        return partial(
            _write_rotation, replica=self.replica, principal=self.principal, source="file"
        )


async def rotate(replica: Replica, journal: Journal, principal: str, source: str) -> None:
    """Puts the next key in force, unless it already is. Raises core errors, journal errors and `LogError`."""
    await journal.submit(
        partial(_write_rotation, replica=replica, principal=principal, source=source)
    )


def _write_rotation(proposal: Proposal, replica: Replica, principal: str, source: str) -> None:
    me, next_key = replica.config.controller.id, replica.signer.next
    if next_key is None or proposal.state.keys.knows(me, next_key.key_id):
        return
    record = audit_pb2.AuditRecord(
        principal=principal,
        action="key.rotated",
        resource=f"controllers/{me}",
        source=source,
        outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        details={"old_key_id": replica.signer.key_id, "key_id": next_key.key_id},
    )
    write_audit(proposal, record, domain=replica.config.controller.domain)
    proposal.succeed(next_key.public_key, principal=principal)
