"""Rotates this controller's signing key on request, or when an operator provides a new key file."""

from __future__ import annotations

import asyncio
from functools import partial

from controller.auth.caller import Caller
from controller.errors.exceptions import partial_write
from controller.fleet.audit.entries import write_audit
from controller.pki.key_sharing import POLL_INTERVAL_S
from controller.pki.key_store import NEXT_SIGNING_KEY, ROTATION_INCARNATION
from controller.pki.signing import Ed25519Signer
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.writes.proposal import Proposal


class KeyRotation(Reconciler[str]):
    """Performs and audits signing key rotations. The only queue key is this controller's ID."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        #: Prevents a second rotation from overwriting the next key while the first is activating it.
        self._rotation_lock = asyncio.Lock()

    def enqueue_initial(self) -> None:
        """Queues the periodic check for a new key file."""
        self.queue.add(self.controller_id)

    async def reconcile(self, key: str) -> ReconcileResult:
        """Syncs the shared keys, and rotates the signing key if an operator has supplied a new key file."""
        replica = self.replica
        await replica.keys.reconcile(replica.journal())
        await asyncio.to_thread(replica.signer.reload)
        replica.refresh_signing_key()
        next_key = replica.signer.find_offered_key(self.state, key)
        if next_key is not None and not replica.signing_blocked:
            await self.rotate(next_key, Caller(self.principal, "file", client=""))
        return POLL_INTERVAL_S

    async def rotate(self, key: Ed25519Signer, caller: Caller) -> str:
        """Distributes a key to all replicas and activates it. Returns the ID of the previous key.

        Raises `FederationError`, `JournalError`, `LogError` or `TrustError`.
        """
        async with self._rotation_lock:
            keys, journal = self.replica.keys, self.replica.journal()
            # Flush the journal first. A cancelled rotation may still have a write in flight, and its key is needed
            # until that write commits.
            await journal.submit(lambda _: None)
            old_key_id = self.replica.signer.key_id
            incarnation = self.replica.incarnation.encode()
            await keys.share(
                journal, {NEXT_SIGNING_KEY: key.pem, ROTATION_INCARNATION: incarnation}
            )
            await journal.submit(partial(self._write_succession, key=key, caller=caller))
            with partial_write("the key rotation"):
                await keys.reconcile(journal)
            return old_key_id

    def _write_succession(self, proposal: Proposal, key: Ed25519Signer, caller: Caller) -> None:
        """Writes and audits the record that activates a new signing key, unless the key is already known."""
        if proposal.state.keys.has_key(self.controller_id, key.key_id):
            return
        old_key_id = self.replica.signer.key_id
        record = caller.audit_record(
            "key.rotated",
            resource=f"controllers/{self.controller_id}",
            changes=[{"field": "key_id", "old_value": old_key_id, "new_value": key.key_id}],
            details={"old_key_id": old_key_id, "key_id": key.key_id},
        )
        write_audit(proposal, record, domain=self.replica.config.controller.domain)
        proposal.rotate_signing_key(key.public_key, principal=caller.principal)
