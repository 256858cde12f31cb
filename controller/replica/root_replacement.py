"""Publishes the keys that `restore --replace-keys` has put into the root controller's key store.

The leader does this before it serves any peer or write (see `federation.writes.root_replacement`).
"""

import logging
from contextlib import AsyncExitStack
from functools import partial

from controller.config.sections import ConfigError
from controller.errors.exceptions import JournalError
from controller.eventlog.errors import LogError
from controller.fleet.audit.entries import write_audit
from controller.fleet.replacement import replace_cas
from controller.fleet.trust import DomainTrust, read_domain_trust, trust_key
from controller.pki.key_store import KeyStore
from controller.replica.journal import Journal
from federation.errors import WrongState
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.root_replacement import is_genesis_pending, write_genesis_step
from souverix.internal.v1.records_pb2 import CertificateAuthority, RootReplacement
from souverix.trust.certificates import parse_der
from souverix.v1 import audit_pb2

_log = logging.getLogger(__name__)

#: The key store entry that contains the latest `RootReplacement`, in hexadecimal.
REPLACEMENT_ENTRY = "root-replacement"

#: The prefix of the entries with replaced storage keys, in hexadecimal. They only decrypt voided decisions for review.
FORMER_STORAGE_KEY_PREFIX = "former-storage-key/"


def read_replacement(store: KeyStore) -> RootReplacement | None:
    """Returns the latest replacement of this controller's keys, or None."""
    entry = store.get(REPLACEMENT_ENTRY)
    return None if entry is None else RootReplacement.FromString(bytes.fromhex(entry.decode()))


async def publish_replacement(state: FederationState, store: KeyStore, journal: Journal) -> bool:
    """Commits the remaining steps of a replacement, if any. Returns False if a write fails.

    Closes the journal unless it succeeds. Raises `ConfigError` if the new keys do not match the log.
    """
    replacement = read_replacement(store)
    async with AsyncExitStack() as on_failure:
        on_failure.push_async_callback(journal.close)
        try:
            while replacement is not None and is_genesis_pending(state, replacement.genesis):
                await journal.submit(partial(_write_step, replacement=replacement))
        except (JournalError, LogError) as error:
            _log.warning("failed to publish the replaced keys", extra={"error": str(error)})
            return False
        except WrongState as error:
            raise ConfigError(
                f"cannot use the replaced keys: {error}; run `souverix-controller restore --replace-keys` again"
            ) from error
        on_failure.pop_all()
    return True


def _write_step(proposal: Proposal, replacement: RootReplacement) -> None:
    """Writes the next step. The new CA is published in the same commit as the genesis."""
    state, key = proposal.state, replacement.genesis.key
    write_genesis_step(proposal, replacement.genesis)
    if state.keys.has_key(key.controller, key.key_id):
        return
    if state.next_offset != replacement.commits:
        raise WrongState("they were created for a different backup")
    principal = f"controller:{key.controller}"
    if replacement.ca_certificate:
        proposal.write(*trust_key(key.domain), _build_ca_record(proposal, replacement), principal=principal)
    entry = audit_pb2.AuditRecord(
        principal=principal,
        action="root.replaced",
        resource=f"controllers/{key.controller}",
        outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
        message="the offline keys replaced this controller's keys; its writes since the backup are void",
        details={"key_id": key.key_id, "backup_time": replacement.backup_time.ToJsonString()},
    )
    write_audit(proposal, entry, domain=key.domain)


def _build_ca_record(proposal: Proposal, replacement: RootReplacement) -> CertificateAuthority:
    """Builds a record that looks like the finished rotation of a compromised CA."""
    key = replacement.genesis.key
    trust = read_domain_trust(proposal, key.domain) or DomainTrust.parse(CertificateAuthority(domain=key.domain))
    ca, backup_ms = parse_der(replacement.ca_certificate), replacement.backup_time.ToMilliseconds()
    record = replace_cas(trust, ca, f"replaced-{key.key_id}", proposal.wall_ms)
    record.rotation.compromise_time.FromMilliseconds(backup_ms)
    for withdrawal in record.withdrawn:
        if withdrawal.certificate in trust.record.certificates:
            earlier_ms = withdrawal.compromise_time.ToMilliseconds() or backup_ms
            withdrawal.compromise_time.FromMilliseconds(min(earlier_ms, backup_ms))
    if record.roots and replacement.root_certificate not in record.roots:
        record.roots[:] = [replacement.root_certificate]
    return record
