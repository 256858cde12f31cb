"""Writes a new controller's initial records. At the root, these are the genesis record and the root domain's CA.

Bootstrap runs whenever a replica becomes the leader, and skips records that already exist.
"""

import asyncio
import logging
from functools import partial
from pathlib import Path

from google.protobuf.message import DecodeError

from controller.config.sections import ConfigError
from controller.features.access.trust_anchors import publish_root_ca_if_missing
from controller.fleet.audit.entries import write_audit
from controller.pki.root_of_trust import is_genesis_waiting
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.events.aspects import DOMAIN_SPEC, EXISTENCE, GENESIS
from federation.writes.domains import DEFAULT_STRATEGY
from federation.writes.proposal import Proposal
from souverix.internal.v1 import records_pb2
from souverix.v1 import audit_pb2, domain_pb2

_log = logging.getLogger(__name__)


class Bootstrap:
    """The leader task that writes the initial records."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def run(self, journal: Journal) -> None:
        """Writes any missing initial records, then waits until cancelled. Raises `ConfigError`."""
        await _write_initial_records(self._replica, journal)
        await asyncio.Event().wait()  # Returning from a leader task would give up the leadership.


async def _write_initial_records(replica: Replica, journal: Journal) -> None:
    """Writes the genesis and the root domain's CA if they are missing. Raises `ConfigError`."""
    config = replica.config
    principal = f"controller:{config.controller.id}"
    if config.trust.genesis and config.controller.domain not in replica.state.authority.records:
        genesis = await asyncio.to_thread(load_genesis, replica)
        await journal.submit(partial(_write_genesis, genesis=genesis, principal=principal))
        _log.info("bootstrapped the federation", extra={"domain": config.controller.domain})
    await _wait_for_own_authority(replica)
    if config.tls is not None and not config.access_enforced:
        await journal.submit(partial(_audit_rbac_disabled, own_domain=config.controller.domain, principal=principal))
    await publish_root_ca_if_missing(replica, journal)


def _audit_rbac_disabled(proposal: Proposal, own_domain: str, principal: str) -> None:
    """Records in the audit log that RBAC is disabled, which gives every certificate holder full access to this
    controller.
    """
    record = audit_pb2.AuditRecord(
        principal=principal,
        action="access.not_enforced",
        resource=f"domains/{own_domain}",
        source="configuration",
        outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
        message='RBAC is disabled (access.mode is "off")',
    )
    write_audit(proposal, record, domain=own_domain)


def load_genesis(replica: Replica) -> records_pb2.Genesis:
    """Loads the configured genesis record. Raises `ConfigError` if it is unreadable or not valid for this
    controller.
    """
    genesis = _read_genesis(Path(replica.config.trust.genesis))
    _check_genesis(genesis, replica)
    return genesis


def _read_genesis(path: Path) -> records_pb2.Genesis:
    try:
        return records_pb2.Genesis.FromString(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"failed to read trust.genesis file {path}: {error.strerror}") from error
    except DecodeError as error:
        raise ConfigError(f"trust.genesis file {path} does not contain a valid genesis record") from error


def _check_genesis(genesis: records_pb2.Genesis, replica: Replica) -> None:
    """Raises `ConfigError` if the genesis record does not match this controller's identity, key or root of trust."""
    config = replica.config
    identity = config.controller
    if (genesis.domain, genesis.key.controller) != (identity.domain, identity.id):
        raise ConfigError(
            f"trust.genesis was created for controller {genesis.key.controller} in domain "
            f"{genesis.domain}, but this is controller {identity.id} in domain {identity.domain}"
        )
    if genesis.key.public_key != replica.signer.public_key:
        raise ConfigError(
            "trust.genesis does not match trust.signing_key; recreate it with `souverix-controller genesis`"
        )
    if not replica.state.keys.roots.is_genesis_valid(genesis):
        raise ConfigError(
            "trust.genesis is not signed by trust.root_public_key, or by a successor key in trust.root_chain"
        )


async def _wait_for_own_authority(replica: Replica) -> None:
    """Waits until this controller's position in the domain tree is known. The parent sends it during the first sync."""
    own_domain, has_logged = replica.config.controller.domain, False
    with replica.changes.subscribe() as subscription:
        while replica.state.authority.get_path(own_domain) is None:
            if not has_logged and is_genesis_waiting(replica.state):
                has_logged = True
                _log.error("received genesis is not signed by the configured root; set trust.root_chain")
            await subscription.next(timeout_s=1.0)


def _write_genesis(proposal: Proposal, genesis: records_pb2.Genesis, principal: str) -> None:
    domain = genesis.domain
    subject = f"domains/{domain}"
    proposal.write(domain, subject, GENESIS, genesis, principal=principal)
    spec = domain_pb2.DomainSpec(
        kind=domain_pb2.DOMAIN_KIND_GLOBAL, display_name=domain, conflict_strategy=DEFAULT_STRATEGY
    )
    proposal.write(domain, subject, DOMAIN_SPEC, spec, principal=principal)
    existence = records_pb2.Existence(exists=True, reason="genesis")
    existence.time.FromMilliseconds(proposal.wall_ms)
    proposal.write(domain, subject, EXISTENCE, existence, principal=principal)
