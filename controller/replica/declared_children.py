"""Assigns a controller to an existing domain. Join tokens and RegisterChild share these rules.

A domain that awaits its controller has no enrolled nodes and no secrets, because the admission rules keep them out. Any
other domain must be in the same condition. Otherwise, its nodes and keys would belong to two controllers.
"""

from collections.abc import Iterable, Sequence

from controller.fleet.enrollment.enrollments import COLLECTION as ENROLLMENTS
from controller.fleet.enrollment.enrollments import has_enrolled, may_have_enrolled
from controller.fleet.state_view import StateView, committed_state
from controller.fleet.twin.domain import is_known_domain
from controller.replica.children import controller_id_conflict_reason, get_default_level
from controller.replica.node_rules import NEW_ID_HINT
from federation.errors import AlreadyExists, WrongState
from federation.events.aspects import DOMAIN_SPEC, PLACEMENT, SECRETS_ADDED
from federation.events.identifiers import Key
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, WriteEvent, attach_controller, iter_subdomain_transfers
from federation.writes.proposal import FULL_BYTES, Proposal
from federation.writes.transfers import authority_key
from souverix.formatting import enum_field_name
from souverix.trust.secret_values import parse_key_domain
from souverix.v1 import authority_pb2, domain_pb2


def is_declared_child(state_view: StateView, domain: str, parent: str) -> bool:
    """Returns whether `domain` is an existing child of `parent` that has no controller."""
    record = committed_state(state_view).authority.records.get(domain)
    if record is None or record.parent != parent or record.controller:
        return False
    return is_known_domain(state_view, domain)


def check_can_attach(state_view: StateView, domain: str, controller: str, level: authority_pb2.AuthorityLevel) -> None:
    """Checks that a domain for which `is_declared_child` holds can get a controller.

    Args:
        state_view: The committed state, or a proposal whose earlier requests may have put the domain to use.
        domain: The domain's ID.
        controller: The controller's ID.
        level: The requested authority level, or zero for the declared one.

    Raises:
        AlreadyExists: If the controller's ID is in use, or was revoked.
        WrongState: If the domain is declared with another level, or is already in use without a controller.
    """
    state = committed_state(state_view)
    record = state.authority.records[domain]
    if reason := controller_id_conflict_reason(state, domain, controller):
        raise AlreadyExists(reason, domain=domain, next_step=NEW_ID_HINT)
    if state.validity.restrictions.revoked_incarnation(controller):
        raise AlreadyExists(
            f"{controller} has joined before and was revoked, but its join was lost in a restore",
            domain=domain,
            next_step=f"run `souverixctl federation retire {domain}`, and declare the site again with a new ID",
        )
    if record.awaits_controller:
        if level and level != record.level:
            declared_level = enum_field_name(record, "level").lower()
            raise WrongState(
                f"domain {domain} is declared with level {declared_level}, which cannot be changed",
                domain=domain,
                next_step="run the command again without --level",
            )
    elif use := _find_use(state_view, domain):
        raise WrongState(
            f"domain {domain} cannot get its own controller, because {use}",
            domain=domain,
            next_step="declare a new domain with a controller, and move the nodes there",
        )


def require_parent_authority(state: FederationState, domain: str) -> None:
    """Raises `WrongState` unless this controller is the master-of-record of a declared domain's parent.

    A join transfers the domain's authority. If any other controller accepted it, one term could get two masters, or
    the master-of-record could be deleting the domain at the same time.
    """
    parent = state.authority.records[domain].parent
    if not state.authority.is_master_of_record(state.controller, parent):
        raise WrongState(
            f"only the master-of-record of {parent} may give domain {domain} its controller",
            domain=domain,
            next_step=f"run `souverixctl federation transfer-authority {parent} --to {state.controller}` first, or use "
            "`souverixctl federation register-child`",
        )


def _find_use(state_view: StateView, domain: str) -> str:
    """Returns why a subtree is already in use and cannot get a new controller, or an empty string.

    Evicted nodes that were only declared are not read, because a site can have thousands of them.
    """
    state = committed_state(state_view)
    staged_keys = state_view.list_written_keys() if isinstance(state_view, Proposal) else []
    domains_with_staged_secrets = {key.domain for key in staged_keys if key.aspect == SECRETS_ADDED}
    staged_subjects = (key.subject.partition("/") for key in staged_keys)
    staged_nodes = {f"nodes/{name}" for kind, _, name in staged_subjects if kind in ("nodes", ENROLLMENTS)}
    key_domains = _find_key_domains_in_ancestors(state_view, domain, staged_keys)
    for subdomain in state.authority.list_subtree(domain):
        if state.authority.has_controller(subdomain):
            return f"its subdomain {subdomain} has a controller"
        if subdomain in domains_with_staged_secrets or any(state.iter_subjects(subdomain, "secrets")):
            return f"secrets have been set in {subdomain}"
        if subdomain in key_domains:
            return f"a secret in {key_domains[subdomain]} is encrypted for {subdomain}"
        candidates = [
            *(node for node in state.iter_subjects(subdomain, "nodes") if may_have_enrolled(state, subdomain, node)),
            *(node for node in sorted(staged_nodes) if state_view.siblings(Key(subdomain, node, PLACEMENT))),
        ]
        for subject in candidates:
            if has_enrolled(state_view, subdomain, subject):
                return f"{subject} has enrolled in {subdomain}"
    return ""


def _find_key_domains_in_ancestors(state_view: StateView, domain: str, staged_keys: Iterable[Key]) -> dict[str, str]:
    """Maps each domain for which an ancestor of `domain` has stored a secret to that ancestor."""
    state = committed_state(state_view)
    ancestors = (state.authority.get_path(domain) or ())[:-1]
    keys = [key for key in staged_keys if key.aspect == SECRETS_ADDED and key.domain in ancestors]
    for ancestor in ancestors:
        keys += (Key(ancestor, subject, SECRETS_ADDED) for subject in state.iter_subjects(ancestor, "secrets"))
    return {
        parse_key_domain(value.key): key.domain
        for key in keys
        for write in state_view.siblings(key)
        for value in write.body().values
    }


def write_attachment(
    write: WriteEvent, proposal: Proposal, child: DomainDeclaration, ca_certificates: Sequence[bytes]
) -> None:
    """Adds a declared domain's controller to the proposal, and transfers the domain and its subdomains to it.

    Args:
        write: Writes one event to `proposal`.
        proposal: The pending commit. Subdomains that do not fit into one request keep their master-of-record.
        child: The declaration with which the controller would have created the domain.
        ca_certificates: The domain's DER-encoded CA certificates, if any.

    Raises:
        FederationError: As `check_can_attach` and `require_parent_authority` do, or if `write` fails.
    """
    tree = proposal.state.authority
    check_can_attach(proposal, child.domain, child.controller, child.level)
    require_parent_authority(proposal.state, child.domain)
    # Earlier requests in the commit must not decide whether the subdomains are transferred.
    max_size_bytes = proposal.size + FULL_BYTES
    attach_controller(write, tree, child, ca_certificates)
    for record in iter_subdomain_transfers(tree, child):
        if proposal.size > max_size_bytes:
            break
        write(*authority_key(record.domain), record)


def choose_level(
    state: FederationState, domain: str, level: authority_pb2.AuthorityLevel
) -> authority_pb2.AuthorityLevel:
    """Returns a new child's level: `level` if it is set, or else the declared level, or else that of its kind."""
    record = state.authority.records.get(domain)
    if record is not None and record.awaits_controller:
        return level or record.level
    spec = DOMAIN_SPEC.read(state, domain, f"domains/{domain}") or domain_pb2.DomainSpec()
    return level or get_default_level(spec.kind)
