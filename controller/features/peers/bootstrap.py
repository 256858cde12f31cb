"""Writes what a new controller needs first: the genesis at the root, and the domains and keys of configured children.

Runs when a mastership begins, and writes only what is missing.
"""

from __future__ import annotations

import asyncio
import logging
from datetime import timedelta
from functools import partial
from pathlib import Path

from google.protobuf.message import DecodeError

from controller.config.differences import is_left_over
from controller.config.sections import ChildSection, ConfigError
from controller.config.upstream import SyncSection
from controller.features.access.trust_anchors import publish_missing
from controller.fleet.audit.entries import write_audit
from controller.pki.root_of_trust import is_genesis_waiting
from controller.replica.children import refused_children
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.events.aspects import (
    AUTHORITY,
    CHILD_CONTROLLER,
    DOMAIN_SPEC,
    EXISTENCE,
    GENESIS,
    KEY_GRANT,
)
from federation.events.chain import key_id_of
from federation.events.identifiers import Key
from federation.writes.domains import (
    DEFAULT_STRATEGY,
    DomainDeclaration,
    declare_child,
    full_autonomy,
)
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import new_key
from souverix.internal.v1 import facts_pb2
from souverix.v1 import audit_pb2, authority_pb2, domain_pb2

_log = logging.getLogger(__name__)


class Bootstrap:
    """The first writes of each mastership of one replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    async def run(self, journal: Journal) -> None:
        """Writes what is missing. Raises `ConfigError`."""
        await _write_missing(self._replica, journal)
        await asyncio.Event().wait()  # A task that returns ends the mastership.


async def _write_missing(replica: Replica, journal: Journal) -> None:
    """Writes the genesis, the children's domains and the authorities if they are missing. Raises `ConfigError`."""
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
    for child in config.children:
        await journal.submit(
            partial(_declare_child, child=child, replica=replica, principal=principal)
        )
        if _lacks_child_fact(replica, child):
            await journal.submit(
                partial(_write_child_fact, domain=child.domain, principal=principal)
            )
    await publish_missing(replica, journal)


def _lacks_child_fact(replica: Replica, child: ChildSection) -> bool:
    """Tells whether a configured child would be none any more without its section."""
    state, domain = replica.state, child.domain
    record = state.authority.records.get(domain)
    return (
        record is not None
        and record.controller == child.controller
        and CHILD_CONTROLLER.read(state, domain, f"domains/{domain}") is None
        and child.controller not in refused_children(replica.config, state)
    )


def _write_child_fact(proposal: Proposal, domain: str, principal: str) -> None:
    fact = facts_pb2.ChildController()
    proposal.write(domain, f"domains/{domain}", CHILD_CONTROLLER, fact, principal=principal)


def _audit_not_enforced(proposal: Proposal, own: str, principal: str) -> None:
    """Audits, at the start of each mastership, that anybody with a certificate may do everything on this controller."""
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


def _declare_child(
    proposal: Proposal, child: ChildSection, replica: Replica, principal: str
) -> None:
    """Declares a child's domain, or grants a new key in it. Does neither for a child whose ids are taken."""
    state = replica.state
    if is_left_over(state, child):
        return
    if reason := refused_children(replica.config, state).get(child.controller):
        _log.error(
            "refusing a configured child", extra={"child": child.controller, "reason": reason}
        )
        return
    public_key = bytes.fromhex(child.public_key)
    record = audit_pb2.AuditRecord(
        principal=principal,
        resource=f"domains/{child.domain}",
        source="configuration",
        outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
        details={"controller": child.controller, "key_id": key_id_of(public_key)},
    )
    if not state.siblings(Key(child.domain, f"domains/{child.domain}", AUTHORITY)):
        declaration = _declaration(child, replica.config.controller.domain, public_key)
        parent_term = state.authority.term_of(replica.config.controller.domain)
        declare_child(
            partial(proposal.write, principal=principal),
            declaration,
            (),
            parent_term,
            proposal.wall_ms,
        )
        record.action = "domain.declared"
    elif not state.keys.knows(child.controller, key_id_of(public_key)):
        grant = new_key(state, child.controller, child.domain, public_key)
        subject = f"controllers/{child.controller}"
        proposal.write(child.domain, subject, KEY_GRANT, grant, principal=principal)
        record.action = "key.granted"
    else:
        return
    write_audit(proposal, record, domain=replica.config.controller.domain)


def _declaration(child: ChildSection, parent: str, public_key: bytes) -> DomainDeclaration:
    section = child.sync or SyncSection()
    sync = authority_pb2.SyncStrategy(
        mode=_constant("SYNC_MODE", section.mode), batch_size=section.batch_size
    )
    if section.frequency_s:
        sync.frequency.FromTimedelta(timedelta(seconds=section.frequency_s))
    autonomy = full_autonomy()
    for flag, is_granted in child.autonomy.stated().items():
        setattr(autonomy, flag, is_granted)
    strategy = child.conflict_strategy
    level = authority_pb2.AuthorityLevel.Value(_constant("AUTHORITY_LEVEL", child.level))
    return DomainDeclaration(
        domain=child.domain,
        spec=domain_pb2.DomainSpec(
            parent=parent,
            display_name=child.display_name or child.domain,
            kind=_constant("DOMAIN_KIND", child.kind),
            conflict_strategy=_constant("CONFLICT_STRATEGY", strategy) if strategy else None,
        ),
        master_of_record=child.master_of_record or child.controller,
        level=level,  # type: ignore[arg-type]
        controller=child.controller,
        public_key=public_key,
        autonomy=autonomy,
        sync=sync,
        reason="declared by configuration",
    )


def _constant(enum: str, value: str) -> str:
    """Returns the protocol's name for a word of the configuration."""
    return f"{enum}_{value.upper().replace('-', '_')}"
