"""Creates and retires domains, and looks up their conflict strategies.

The parent's master-of-record creates a domain by writing to the new domain's control lane. The authority record comes
first, because other controllers cannot apply a domain's events until it is in the tree. The controller's key grant
follows. The spec and the existence record come last, because they depend on both.

A domain can be declared before its controller exists. Until the join, it is treated like any domain without a
controller, so no operation waits for it and it is never reported as unreachable. `awaits_controller` blocks node
enrollment and new secrets, and excludes the domain's nodes from rollouts. `attach_controller` assigns a controller to
an existing domain. The assignment is irreversible.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from federation.events.aspects import AUTHORITY, CERTIFICATE_AUTHORITY, DOMAIN_SPEC, EXISTENCE, KEY_GRANT
from federation.events.chain import compute_key_id
from federation.events.codec import STRATEGY_ASPECTS, Term
from federation.events.identifiers import Aspect, Key
from federation.rules.authority import AuthorityTable, next_authority_record
from federation.state.retirement import retirement_key
from federation.state.state import FederationState
from federation.writes.transfers import authority_key
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, domain_pb2

#: Writes one event, given its domain, subject, aspect and body: `Proposal.write` with the principal bound.
WriteEvent = Callable[[str, str, Aspect, Any], object]

#: Term of a domain's first authority record.
FIRST_TERM = 1

#: The conflict strategy for a new domain that does not specify one.
DEFAULT_STRATEGY = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS


def full_autonomy() -> authority_pb2.Autonomy:
    """Returns autonomy settings with every permission enabled."""
    return authority_pb2.Autonomy(can_operate_isolated=True, can_modify_policies=True, can_deploy_versions=True)


def effective_conflict_strategy(spec: domain_pb2.DomainSpec) -> domain_pb2.ConflictStrategy:
    """Returns an existing domain's conflict strategy, or master-wins if the spec does not set one."""
    return spec.conflict_strategy or domain_pb2.CONFLICT_STRATEGY_MASTER_WINS


class ConflictStrategyCache:
    """Caches the domains' conflict strategies. Entries are never invalidated, so use one instance per commit."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._strategies: dict[str, domain_pb2.ConflictStrategy] = {}

    def is_last_write_wins(self, domain: str, aspect: Aspect) -> bool:
        """Returns whether conflicts on `aspect` in `domain` are resolved by last-write-wins."""
        if aspect not in STRATEGY_ASPECTS:
            return False
        if domain not in self._strategies:
            spec = self._state.winner(Key(domain, f"domains/{domain}", DOMAIN_SPEC))
            self._strategies[domain] = effective_conflict_strategy(spec.body() if spec else domain_pb2.DomainSpec())
        return self._strategies[domain] == domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS


@dataclass(frozen=True, slots=True)
class DomainDeclaration:
    """The parameters for creating a domain. The parent is given in `spec.parent`."""

    domain: str
    spec: domain_pb2.DomainSpec
    master_of_record: str
    level: authority_pb2.AuthorityLevel
    #: The controller that serves the domain, or empty if the domain has no controller of its own.
    controller: str = ""
    #: The controller's raw 32-byte Ed25519 public key, or empty to grant no key yet.
    public_key: bytes = b""
    autonomy: authority_pb2.Autonomy = field(default_factory=full_autonomy)
    sync: authority_pb2.SyncStrategy | None = None
    reason: str = ""
    #: True if the domain has no controller yet, but is declared to get one.
    awaits_controller: bool = False


def declare_domain(write: WriteEvent, declaration: DomainDeclaration, parent_term: Term, wall_ms: int) -> None:
    """Writes the events that create a domain. `parent_term` is the parent's current term path.

    Errors from `write` are propagated.
    """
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
            awaits_controller=declaration.awaits_controller,
        ),
    )
    if declaration.public_key:
        _grant_first_key(write, declaration)
    spec = domain_pb2.DomainSpec(conflict_strategy=DEFAULT_STRATEGY)
    spec.MergeFrom(declaration.spec)
    write(domain, subject, DOMAIN_SPEC, spec)
    existence = records_pb2.Existence(exists=True, reason=declaration.reason)
    existence.time.FromMilliseconds(wall_ms)
    write(domain, subject, EXISTENCE, existence)


def declare_child(
    write: WriteEvent, declaration: DomainDeclaration, ca_certificates: Sequence[bytes], parent_term: Term, wall_ms: int
) -> None:
    """Like `declare_domain`, for a domain with its own controller.

    `ca_certificates` are the domain's DER-encoded CA certificates, and are empty if TLS is disabled.
    """
    declare_domain(write, declaration, parent_term, wall_ms)
    _publish_ca(write, declaration.domain, ca_certificates)


def attach_controller(
    write: WriteEvent, tree: AuthorityTable, child: DomainDeclaration, ca_certificates: Sequence[bytes]
) -> None:
    """Writes the events that give an existing domain its controller, and transfer the domain's authority.

    The transfer waits for no release. The former master-of-record may be unreachable, and its concurrent writes are
    kept like those before any forced transfer. Errors from `write` are propagated.

    Args:
        write: Writes one event.
        tree: The domain tree, in which the domain has no controller.
        child: The controller and its settings. The settings are ignored if the domain was declared with its own.
        ca_certificates: The domain's DER-encoded CA certificates. Empty if TLS is disabled.
    """
    declared = tree.records[child.domain]
    record = _transfer_to(tree, declared, child)
    record.controller, record.awaits_controller = child.controller, False
    if not declared.awaits_controller:
        record.level = child.level
        record.autonomy.CopyFrom(child.autonomy)
        record.sync.CopyFrom(child.sync or authority_pb2.SyncStrategy())
    write(*authority_key(child.domain), record)
    _grant_first_key(write, child)
    _publish_ca(write, child.domain, ca_certificates)


def iter_subdomain_transfers(tree: AuthorityTable, child: DomainDeclaration) -> Iterator[authority_pb2.AuthorityRecord]:
    """Yields the records that transfer the subdomains of a joining child, such as its clusters, along with its domain.

    They would have had this master-of-record if they had been created after the join. `tree` does not have the join
    yet. A subdomain that awaits a controller is transferred when that controller joins.
    """
    subdomains = list(tree.list_children(child.domain))
    for record in map(tree.records.__getitem__, subdomains):
        if not record.awaits_controller:
            subdomains.extend(tree.list_children(record.domain))
            if record.master_of_record != child.master_of_record:
                yield _transfer_to(tree, record, child)


def _transfer_to(
    tree: AuthorityTable, record: authority_pb2.AuthorityRecord, child: DomainDeclaration
) -> authority_pb2.AuthorityRecord:
    parent_term = tree.get_term(record.parent)
    return next_authority_record(
        record, child.master_of_record, reason=child.reason, parent_term=parent_term, is_released=True
    )


def _grant_first_key(write: WriteEvent, child: DomainDeclaration) -> None:
    grant = records_pb2.KeyGrant(
        controller=child.controller,
        domain=child.domain,
        key_id=compute_key_id(child.public_key),
        public_key=child.public_key,
    )
    write(child.domain, f"controllers/{child.controller}", KEY_GRANT, grant)


def _publish_ca(write: WriteEvent, domain: str, ca_certificates: Sequence[bytes]) -> None:
    if ca_certificates:
        ca_record = records_pb2.CertificateAuthority(domain=domain, certificates=ca_certificates)
        write(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY, ca_record)


def retire_domain(write: WriteEvent, state: FederationState, retirement: authority_pb2.Retirement) -> None:
    """Writes a domain's retirement record, unless the domain is already retired.

    Only an upstream controller may retire a domain. Errors from `write` are propagated.
    """
    if retirement.domain not in state.authority.retired:
        write(*retirement_key(retirement.domain), retirement)
