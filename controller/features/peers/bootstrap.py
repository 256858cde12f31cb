"""Writes what a new controller needs first: at the root, the genesis and the root domain's CA.

Runs when a leadership begins, and writes only what is missing.
"""

from __future__ import annotations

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
from federation.events.aspects import (
    DOMAIN_SPEC,
    EXISTENCE,
    GENESIS,
)
from federation.writes.domains import (
    DEFAULT_STRATEGY,
)
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.v1 import audit_pb2, domain_pb2

_log = logging.getLogger(__name__)


class Bootstrap:
    """The first writes of each leadership of one replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def run(self, journal: Journal) -> None:
        """Writes what is missing. Raises `ConfigError`."""
        await _write_missing(self._replica, journal)
        await asyncio.Event().wait()  # A task that returns ends the leadership.


async def _write_missing(replica: Replica, journal: Journal) -> None:
    """Writes the genesis and the root domain's CA if they are missing. Raises `ConfigError`."""
    config = replica.config
    principal = f"controller:{config.controller.id}"
    if config.trust.genesis and config.controller.domain not in replica.state.authority.records:
        genesis = await asyncio.to_thread(load_genesis, replica)
        await journal.submit(partial(_write_genesis, genesis=genesis, principal=principal))
        _log.info("bootstrapped the federation", extra={"domain": config.controller.domain})
    await _wait_for_own_authority(replica)
    if config.tls is not None and not config.access_enforced:
        await journal.submit(
            partial(_audit_not_enforced, own=config.controller.domain, principal=principal)
        )
    await publish_root_ca_if_missing(replica, journal)


def _audit_not_enforced(proposal: Proposal, own: str, principal: str) -> None:
    """Audits, at the start of each leadership, that anybody with a certificate may do everything on this controller."""
    record = audit_pb2.AuditRecord(
        principal=principal,
        action="access.not_enforced",
        resource=f"domains/{own}",
        source="configuration",
        outcome=audit_pb2.AUDIT_OUTCOME_OBSERVED,
        message='access.mode is "off": no role is asked for',
    )
    write_audit(proposal, record, domain=own)


def load_genesis(replica: Replica) -> facts_pb2.Genesis:
    """Returns the configured genesis. Raises `ConfigError` if it cannot begin this controller's log."""
    genesis = _read_genesis(Path(replica.config.trust.genesis))
    _check_genesis(genesis, replica)
    return genesis


def _read_genesis(path: Path) -> facts_pb2.Genesis:
    try:
        return facts_pb2.Genesis.FromString(path.read_bytes())
    except OSError as error:
        raise ConfigError(f"trust.genesis {path} cannot be read: {error.strerror}") from error
    except DecodeError as error:
        raise ConfigError(f"trust.genesis {path} holds no genesis") from error


def _check_genesis(genesis: facts_pb2.Genesis, replica: Replica) -> None:
    """Raises `ConfigError` for a genesis that would have no effect once written."""
    config = replica.config
    identity = config.controller
    if (genesis.domain, genesis.key.controller) != (identity.domain, identity.id):
        raise ConfigError(
            f"trust.genesis is of {genesis.key.controller} and domain {genesis.domain}, and this is {identity.id} of "
            f"domain {identity.domain}"
        )
    if genesis.key.public_key != replica.signer.public_key:
        raise ConfigError(
            "trust.genesis was made for another key than trust.signing_key; make it anew with both keys"
        )
    if not replica.state.keys.roots.is_genesis_valid(genesis):
        raise ConfigError(
            "trust.genesis is not signed by the key of trust.root_public_key, and no trust.root_chain leads from that "
            "key to the one that signed it"
        )


async def _wait_for_own_authority(replica: Replica) -> None:
    """Waits until this controller's place in the domain tree is known. The parent sends it at the first contact."""
    own_domain, has_logged = replica.config.controller.domain, False
    with replica.changes.subscribe() as subscription:
        while replica.state.authority.path_of(own_domain) is None:
            if not has_logged and is_genesis_waiting(replica.state):
                has_logged = True
                _log.error(
                    "received genesis is not signed by the configured root; set trust.root_chain"
                )
            await subscription.next(timeout_s=1.0)


def _write_genesis(proposal: Proposal, genesis: facts_pb2.Genesis, principal: str) -> None:
    domain = genesis.domain
    subject = f"domains/{domain}"
    proposal.write(domain, subject, GENESIS, genesis, principal=principal)
    spec = domain_pb2.DomainSpec(
        kind=domain_pb2.DOMAIN_KIND_GLOBAL, display_name=domain, conflict_strategy=DEFAULT_STRATEGY
    )
    proposal.write(domain, subject, DOMAIN_SPEC, spec, principal=principal)
    existence = facts_pb2.Existence(exists=True, reason="genesis")
    existence.time.FromMilliseconds(proposal.wall_ms)
    proposal.write(domain, subject, EXISTENCE, existence, principal=principal)
