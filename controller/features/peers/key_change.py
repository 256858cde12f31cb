"""Finishes a planned change of this controller's signing key (see `federation.writes.key_change`)."""

import base64

from controller.fleet.audit.entries import write_audit
from controller.pki.key_sharing import POLL_INTERVAL_S
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.scheduling.polling import until_next_poll_s
from federation.events.aspects import GENESIS, KEY_GRANT, KEY_RETIREMENT, LOG_ROLLED_BACK
from federation.events.incarnations import FIRST_INCARNATION, get_generation, is_restored
from federation.rules.keys import KEY_UNKNOWN
from federation.state.applied import AppliedCommit
from federation.writes.key_change import (
    find_key_to_retire,
    needs_new_incarnation,
    write_key_retirement,
    write_planned_genesis,
)
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import Genesis
from souverix.v1 import audit_pb2

_SHARED_KEYS, _RETIREMENT = "shared-keys", "retirement"

#: The prefix of the shared key entries that contain the root controller's grants.
_GENESIS_PREFIX = "genesis/"

#: Number of grants that the root controller keeps with its keys, and thus of key changes that its log may lose.
MAX_STORED_GRANTS = 8


async def store_genesis(replica: Replica, genesis: Genesis) -> None:
    """Stores the root controller's grant with its keys, because it has no parent that could return a lost grant.

    Raises the same errors as `KeySharing.share`.
    """
    slot = len(genesis.previous_hashes) % MAX_STORED_GRANTS
    entry = base64.b64encode(genesis.SerializeToString())
    await replica.keys.share(replica.journal(), {f"{_GENESIS_PREFIX}{slot}": entry})


class KeyChangeReconciler(Reconciler[str]):
    """Keeps the shared keys up to date, and retires the signing keys that the active key replaces."""

    def enqueue_initial(self) -> None:
        """Queues both tasks."""
        self.queue.add(_SHARED_KEYS)
        self.queue.add(_RETIREMENT)

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues both tasks if this controller's keys or its recovery have changed."""
        changed = applied.select_keys(GENESIS, KEY_GRANT, KEY_RETIREMENT, LOG_ROLLED_BACK)
        if any(key.domain == self.replica.config.controller.domain for key in changed):
            self.enqueue_initial()
        elif is_restored(incarnation := self.replica.incarnation) and any(
            stream.origin.controller == self.controller_id and stream.origin.incarnation < incarnation
            for stream in applied.streams
        ):
            self.queue.add(_RETIREMENT)  # A peer has returned lost events.

    async def reconcile(self, key: str) -> ReconcileResult:
        """Removes a replaced key from the shared keys, or records its final positions."""
        replica = self.replica
        if key == _SHARED_KEYS:
            await replica.keys.reconcile(replica.journal())
            replica.refresh_signing_key()
            is_settled = replica.keys.is_record_current and not replica.signing_blocked
            return until_next_poll_s() if is_settled else POLL_INTERVAL_S
        if self._find_lost_grants():
            return self._rewrite_lost_grants
        if replica.signing_blocked or not self._find_key_to_retire():
            return None
        if needs_new_incarnation(self.state, replica.identity):
            await replica.handle_log_rollback(replica.incarnation, self.controller_id)
        return self._retire

    def _find_lost_grants(self) -> list[Genesis]:
        """Returns the stored grants that a restore has removed from the log, starting with the active key's."""
        signer = self.replica.signer
        if self.replica.signing_blocked != KEY_UNKNOWN:
            return []
        stored = (
            Genesis.FromString(base64.b64decode(entry))
            for name, entry in signer.store.shared.entries.items()
            if name.startswith(_GENESIS_PREFIX)
        )
        generation = get_generation(self.replica.incarnation)
        lost = {
            genesis.key.key_id: genesis
            for genesis in stored
            if not self.state.keys.has_key(self.controller_id, genesis.key.key_id)
            and (genesis.key.first_incarnation or FIRST_INCARNATION) == generation
            and self.state.keys.roots.is_genesis_valid(genesis)
        }
        return [lost.pop(signer.key_id), *lost.values()] if signer.key_id in lost else []

    def _rewrite_lost_grants(self, proposal: Proposal) -> None:
        for genesis in self._find_lost_grants():
            proposal.signing_blocked = ""  # The first genesis grants the key that signs it.
            write_planned_genesis(proposal, genesis, self.principal)

    def _find_key_to_retire(self) -> str:
        return find_key_to_retire(self.state, self.replica.identity, self.replica.signer.key_id)

    def _retire(self, proposal: Proposal) -> None:
        old_key_id, key_id = self._find_key_to_retire(), self.replica.signer.key_id
        if not old_key_id:
            return
        record = audit_pb2.AuditRecord(
            principal=self.principal,
            action="key.retired",
            resource=f"controllers/{self.controller_id}",
            outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
            message=f"signing key {old_key_id} was replaced by {key_id}",
            details={"old_key_id": old_key_id, "key_id": key_id},
        )
        write_audit(proposal, record, domain=proposal.identity.domain)
        write_key_retirement(proposal, old_key_id)
