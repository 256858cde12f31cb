"""The first events of a new domain, its conflict strategy, and its retirement.

The parent's master writes these events into the new domain's control lane.

The authority record comes first, because no event of a domain takes effect elsewhere before the domain has a place in
the tree. The key of its controller follows. The description and the existence come last, because they depend on both.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from federation.events.aspects import (
    AUTHORITY,
    CERTIFICATE_AUTHORITY,
    DOMAIN_SPEC,
    EXISTENCE,
    KEY_GRANT,
)
from federation.events.chain import compute_key_id
from federation.events.codec import STRATEGY_ASPECTS, Term
from federation.events.identifiers import Aspect, Key
from federation.state.retirement import retirement_key
from federation.state.state import FederationState
from souverix.internal.v1 import facts_pb2
from souverix.v1 import authority_pb2, domain_pb2

#: Drafts one event from its domain, subject, aspect and body, as `Proposal.write` does for a certain principal.
WriteEvent = Callable[[str, str, Aspect, Any], object]

#: Term of a domain's first authority record.
FIRST_TERM = 1

#: Conflict strategy of a new domain that names none.
DEFAULT_STRATEGY = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS


def full_autonomy() -> authority_pb2.Autonomy:
    """Returns the autonomy of a new domain that names none."""
    return authority_pb2.Autonomy(
        can_operate_isolated=True, can_modify_policies=True, can_deploy_versions=True
    )


def strategy_of(spec: domain_pb2.DomainSpec) -> domain_pb2.ConflictStrategy:
    """Returns the conflict strategy of an existing domain. Without a declared one, the master-of-record wins."""
    return spec.conflict_strategy or domain_pb2.CONFLICT_STRATEGY_MASTER_WINS


class KnownStrategies:
    """The conflict strategies in a state. Each is decoded once, so use an instance for one commit only."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._known: dict[str, domain_pb2.ConflictStrategy] = {}

    def is_last_write_wins(self, domain: str, aspect: Aspect) -> bool:
        """Tells whether last-write-wins is known to decide the conflicts of an aspect in a domain."""
        if aspect not in STRATEGY_ASPECTS:
            return False
        if domain not in self._known:
            spec = self._state.winner(Key(domain, f"domains/{domain}", DOMAIN_SPEC))
            self._known[domain] = strategy_of(spec.body() if spec else domain_pb2.DomainSpec())
        return self._known[domain] == domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS


@dataclass(frozen=True, slots=True)
class DomainDeclaration:
    """The declaration of a new domain. `spec.parent` names its parent."""

    domain: str
    spec: domain_pb2.DomainSpec
    master_of_record: str
    level: authority_pb2.AuthorityLevel
    #: Controller that serves the domain; empty if it has none of its own.
    controller: str = ""
    #: Raw Ed25519 public key of that controller, 32 bytes; empty if no key is granted now.
    public_key: bytes = b""
    autonomy: authority_pb2.Autonomy = field(default_factory=full_autonomy)
    sync: authority_pb2.SyncStrategy | None = None
    reason: str = ""


def declare_domain(
    write: WriteEvent, declaration: DomainDeclaration, parent_term: Term, wall_ms: int
) -> None:
    """Drafts a domain's first events. `parent_term` is the term path of the parent. Raises the errors of `write`."""
    domain = declaration.domain
    subject = f"domains/{domain}"
    write(
        domain,
        subject,
        AUTHORITY,
        authority_pb2.AuthorityRecord(
            domain=domain,
            parent=declaration.spec.parent,
            level=declaration.level,
            master_of_record=declaration.master_of_record,
            term=FIRST_TERM,
            since=(*parent_term, FIRST_TERM),
            autonomy=declaration.autonomy,
            sync=declaration.sync,
            reason=declaration.reason,
            controller=declaration.controller,
        ),
    )
    if declaration.public_key:
        write(
            domain,
            f"controllers/{declaration.controller}",
            KEY_GRANT,
            facts_pb2.KeyGrant(
                controller=declaration.controller,
                domain=domain,
                key_id=compute_key_id(declaration.public_key),
                public_key=declaration.public_key,
            ),
        )
    spec = domain_pb2.DomainSpec(conflict_strategy=DEFAULT_STRATEGY)
    spec.MergeFrom(declaration.spec)
    write(domain, subject, DOMAIN_SPEC, spec)
    created = facts_pb2.Existence(exists=True, reason=declaration.reason)
    created.time.FromMilliseconds(wall_ms)
    write(domain, subject, EXISTENCE, created)


def declare_child(
    write: WriteEvent,
    declaration: DomainDeclaration,
    authorities: Sequence[bytes],
    parent_term: Term,
    wall_ms: int,
) -> None:
    """Like `declare_domain`, for a domain with a controller of its own.

    `authorities` are the domain's certificate authorities in DER; without TLS there are none.
    """
    domain, subject = declaration.domain, f"domains/{declaration.domain}"
    declare_domain(write, declaration, parent_term, wall_ms)
    if authorities:
        fact = facts_pb2.CertificateAuthority(domain=domain, certificates=authorities)
        write(domain, subject, CERTIFICATE_AUTHORITY, fact)


def retire_domain(
    write: WriteEvent, state: FederationState, retirement: authority_pb2.Retirement
) -> None:
    """Drafts the retirement of a domain, unless it is retired already. Only a controller above it may write this.

    Raises the errors of `write`.
    """
    if retirement.domain not in state.authority.retired:
        write(*retirement_key(retirement.domain), retirement)
