"""Publishes the secret encryption keys for this controller's domains, and wraps them for downstream controllers.

Keys are created lazily, when a client requests a key from this or an upstream controller, or when the key seed must be
replaced.
"""

from functools import partial
from typing import Any

from controller.fleet.recovery import must_resume
from controller.fleet.secret_keys import (
    find_unexposed_key_names,
    get_current_secret_key,
    get_key_names,
    get_lost_names,
    published_key,
    wrapped_key,
)
from controller.fleet.skew_admission import find_lagging_controllers
from controller.pki.domain_keys import DomainKeys, new_seed, wrap_key
from controller.replica.reconciler import MEMBERSHIP_RETRY_S, Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import LOG_ROLLED_BACK, SECRET_KEY, STREAM_REVOKED
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.recovery import Action
from federation.writes.proposal import Proposal
from souverix.trust.secret_messages import build_domain_key_message, check_domain_key, endorse_key
from souverix.v1.audit_pb2 import AuditRecord
from souverix.v1.secret_pb2 import SecretKey

#: Maximum number of a domain's previous keys that a new controller receives. A key adds about 60 bytes to the published
#: record.
MAX_EARLIER_KEYS = 1000

#: The feature level of `SecretKey.lost_name_indexes`.
LOST_NAMES_LEVEL = 2

#: Interval between checks for a change in this controller's CA chain, in seconds.
RECHECK_S = 30.0


class SecretKeyReconciler(Reconciler[str]):
    """Publishes and wraps domain keys. Queue keys are the domains in this controller's subtree."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._domain = replica.config.controller.domain
        self._keys = DomainKeys(replica.keys.store, self.state, replica.config.controller)
        self._is_requested = False

    def request_keys(self) -> None:
        """Triggers the creation of any missing keys."""
        if not self._is_requested:
            self._is_requested = True
            self.enqueue_initial()

    def enqueue_initial(self) -> None:
        """Queues all domains in the subtree, if keys are needed."""
        self._add_subtree(self._domain)

    @listens_to(Topic.AUTHORITY_CHANGES, STREAM_REVOKED, LOG_ROLLED_BACK, SECRET_KEY)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the domains affected by a key publication, revocation, log rollback or authority change."""
        if applied.authority_changed or applied.select_keys(STREAM_REVOKED, LOG_ROLLED_BACK):
            self.enqueue_initial()
        for key in applied.select_keys(SECRET_KEY):
            is_in_subtree = self.state.authority.is_within(key.domain, self._domain)
            self._add_subtree(key.domain if is_in_subtree else self._domain)

    def _add_subtree(self, domain: str) -> None:
        """Queues all domains in a subtree, if secret encryption keys are needed."""
        tree = self.state.authority
        published_keys = (
            self.state.siblings(published_key(ancestor)) for ancestor in tree.get_path(self._domain) or ()
        )
        # A revoked or moved controller replaces its seed immediately, so that the next backup includes the new seed.
        if self._is_requested or self._keys.is_seed_outdated or any(published_keys):
            self.queue.add_all(tree.list_subtree(domain))

    async def reconcile(self, key: str) -> ReconcileResult:
        """Publishes the secret encryption key of a local domain, or wraps keys for a downstream controller."""
        if self.replica.recovery.forbids(Action.SHARE_ENCRYPTION_KEYS):
            return None
        if self.replica.membership_copies.has_work():
            # Sync membership copies first. A peer that returns a rotated key after a restore must also return the
            # revocation or retirement that caused the rotation, and that must take effect before the key is wrapped.
            return MEMBERSHIP_RETRY_S
        tree = self.state.authority
        if key in tree.find_domains_represented_by(self.controller_id):
            return None if tree.find_awaiting_domain(key) else await self._publish(key)
        return self._wrap_next_key(key) if key in tree.records and tree.records[key].controller else None

    async def _publish(self, domain: str) -> ReconcileResult:
        """Publishes a domain's public encryption key if the key, its CA chain or the set of lost keys has changed."""
        replica, entry = self.replica, self._keys.seed_entry
        if replica.keys.store.get(entry) is None:
            await replica.keys.share(replica.journal(), {entry: new_seed()})
        new_key, old_key = (
            self._keys.derive_public_key(domain),
            get_current_secret_key(self.state, domain) or SecretKey(),
        )
        if replica.credentials is not None:
            message = build_domain_key_message(new_key)
            new_key.key.CopyFrom(endorse_key(new_key.key.public_key, message, replica.credentials.current))
        previous_names = [name for name in get_key_names(self.state, domain) if name != new_key.name]
        unexposed_names = find_unexposed_key_names(self.state, domain) or set()
        previous_names.sort(key=lambda name: name in unexposed_names)
        new_key.earlier_names.extend(previous_names[-MAX_EARLIER_KEYS:])
        new_key.unexposed_name_count = len(unexposed_names.intersection(new_key.earlier_names))
        new_key.lost_name_indexes.extend(self._list_lost_indexes(domain, new_key))
        is_same_key = new_key.name == old_key.name and new_key.key.certificates[1:] == old_key.key.certificates[1:]
        if is_same_key and get_lost_names(new_key) == get_lost_names(old_key):
            return RECHECK_S
        return partial(self._write, "secret_key.published", published_key(domain), new_key.name, new_key)

    def _list_lost_indexes(self, domain: str, key: SecretKey) -> list[int]:
        """Returns the `lost_name_indexes` to publish, which are omitted unless every recipient understands them."""
        indexes = [index for index, name in enumerate(key.earlier_names) if self._keys.is_lost(name)]
        if indexes and find_lagging_controllers(self.state, domain, LOST_NAMES_LEVEL, self.replica.controller_build):
            return []
        return indexes

    def _wrap_next_key(self, domain: str) -> ReconcileResult:
        """Wraps the next key that a domain's controller does not have yet.

        Raises `CertificateRejected` if that controller's published key cannot be authenticated.
        """
        tree, recipient = self.state.authority, get_current_secret_key(self.state, domain)
        if recipient is None:
            return None
        path, own_domains = tree.get_path(domain) or (), tree.find_domains_represented_by(self.controller_id)
        key_domains = [ancestor for ancestor in path if ancestor in own_domains]
        if tree.records[domain].parent in own_domains:
            # This controller may have served these domains before the child joined. The join cannot rule out that a
            # secret was encrypted with their keys on the other side of a partition.
            key_domains += sorted(tree.find_domains_represented_by(tree.records[domain].controller))
        names = (name for key_domain in key_domains for name in get_key_names(self.state, key_domain))
        for name in (name for name in names if name != recipient.name):
            record_key = wrapped_key(domain, name)
            existing_record = record_key.read(self.state)
            if existing_record is not None and existing_record.controller_key == recipient.controller_key:
                continue
            if (key := self._keys.find_private_key(name)) is not None:
                if self.replica.credentials is not None:
                    check_domain_key(recipient, domain, path, self.replica.credentials.current.roots)
                body = wrap_key(name, key, recipient.controller_key)
                return partial(self._write, "secret_key.wrapped", record_key, name, body)
        return None

    def _write(self, action: str, record_key: Key, name: str, body: Any, proposal: Proposal) -> None:
        if self.replica.recovery.forbids(Action.SHARE_ENCRYPTION_KEYS) or must_resume(self.state, self._domain):
            return  # Recovery mode has started since `reconcile`, or is about to resume.
        if record_key.domain in self.state.authority.records:
            proposal.write(*record_key, body, principal=self.principal)
            record = AuditRecord(action=action, resource=f"domains/{record_key.domain}", details={"key": name})
            self.audit(proposal, self._domain, record)
