"""Authorizes RPCs. Denies by default, and restricts list requests to the domains that the caller may read.

Access rules are defined in `controller.auth.methods`, and grants in `controller.auth.bindings`.
"""

import shlex
from collections.abc import Callable, Collection, Iterable
from typing import Any

from controller.auth.bindings import ROLE_BINDING, Grant, Grants, Principal, read_bindings
from controller.auth.caller import Caller
from controller.auth.methods import METHODS, OPEN_SERVICES, is_unscoped_list
from controller.auth.roles import Role
from controller.auth.scope import UNKNOWN_DOMAIN, ScopeRule, affected_domains, explicit_domains, find_root_domain
from controller.errors.exceptions import AccessDenied
from controller.fleet.state_view import forwarded_from
from federation.events.aspects import AUTHORITY, EXISTENCE, GENESIS, RETIREMENT
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.trust.principals import is_member

#: Maximum number of domains or roles listed in an error message.
MAX_LISTED_DOMAINS = 5


#: The aspects that affect permissions.
PERMISSION_ASPECTS = frozenset({ROLE_BINDING.aspect, AUTHORITY, GENESIS, RETIREMENT})

#: Maximum length of a domain ID, in characters. Longer input is truncated in error messages.
MAX_ID_LENGTH = 63

#: Methods that `doctor` may call on a controller's replicas with the controller's own certificate. This exposes nothing
#: new, because anyone with that key can already read the event log.
SELF_DIAGNOSIS_METHODS = frozenset(f"/souverix.v1.ControllerService/{name}" for name in ("GetStatus", "ListPeers"))

#: A predicate that returns whether the caller may read a domain's data.
DomainVisibility = Callable[[str], bool]


def is_always_visible(domain: str) -> bool:
    """Returns True for every domain. This is the `DomainVisibility` of a reader that is exempt from RBAC."""
    return True


class Authorizer:
    """Enforces RBAC for one controller. `admins` are the principals that the configuration makes fleet-admins."""

    def __init__(
        self, state: FederationState, own_domain: str, admins: Iterable[str] = (), *, enforced: bool = False
    ) -> None:
        self._state = state
        self._own_domain = own_domain
        self._admins = tuple(admins)
        self.enforced = enforced
        #: Incremented whenever permissions may have changed, so that long-running RPCs are authorized again.
        self.version = 0
        self._grants: Grants | None = None

    def on_commit(self, applied_commit: AppliedCommit) -> None:
        """Drops the cached grants if a commit changed role bindings or the domain tree."""
        if applied_commit.select_keys(*PERMISSION_ASPECTS) or any(
            key.subject.startswith("bindings/") for key in applied_commit.select_keys(EXISTENCE)
        ):
            self._grants = None
            self.version += 1

    def authorize(self, method: str, request: Any, caller: Caller) -> None:
        """Raises `AccessDenied` unless the caller may make the request.

        A list request without a domain needs the role in any domain, and its handler covers `find_listed_subtrees`.
        Callers without a certificate may open machine-only streams, whose handlers verify the identity themselves.
        """
        if not self.enforced or method.startswith(OPEN_SERVICES):
            return
        rule = METHODS.get(method)
        if rule is None:
            message = (
                f"{method.lstrip('/')} is denied for all callers because the API schema defines no access rule for it"
            )
            raise _access_denied(method, caller.principal, message)
        if caller.principal.partition(":")[0] in rule.machines:
            return
        own_identity = (f"controller:{self._state.controller}", self._own_domain)
        if method in SELF_DIAGNOSIS_METHODS and (caller.principal, caller.issued_by) == own_identity:
            return
        if rule.machines and rule.role is Role.ANYBODY:
            if caller.issued_by:
                kinds = " or ".join(sorted(rule.machines))
                message = f"{method.lstrip('/')} can only be called by a {kinds}, not by {caller.principal}"
                raise _access_denied(method, caller.principal, message)
            return
        principal = self.resolve_principal(caller)
        forwarding_domain = forwarded_from(self._state, caller.via)
        domains = affected_domains(rule.scope, request, self._state, self._own_domain, forwarding_domain)
        if is_unscoped_list(method, request):
            self._authorize_unscoped_list(method, request, caller, rule.role)
            return
        if rule.scope is ScopeRule.PARTIAL and any(self._has_role(principal, rule.role, domain) for domain in domains):
            return
        requested_domains = explicit_domains(rule.scope, request, self._own_domain)
        if rule.admits_descendants and any(
            self.find_subtrees(rule.role, caller, domain) for domain in domains & requested_domains
        ):
            return
        if denial := self.find_denial(method, rule.role, principal, domains, requested_domains):
            raise denial

    def find_subtrees(self, role: Role, caller: Caller, domain: str) -> list[str]:
        """Returns the sorted roots of the subtrees within `domain` in which the caller has `role`."""
        if self.allows(role, caller, domain):
            return [domain]
        roots = self.grants().subtrees_with_role(self.resolve_principal(caller), role)
        return [root for root in roots if self._state.authority.is_within(root, domain)]

    def find_listed_subtrees(self, method: str, caller: Caller) -> list[str] | None:
        """Returns the sorted roots of the subtrees that a list request without a domain covers for the caller.

        Returns None if the caller has the method's role in the whole federation.
        """
        if not self.enforced:
            return None
        roots = self.grants().subtrees_with_role(self.resolve_principal(caller), METHODS[method].role)
        return None if find_root_domain(self._state, self._own_domain) in roots else roots

    def select_subtree(self, role: Role, method: str, caller: Caller, domain: str) -> str:
        """Returns the only result of `find_subtrees`. Raises `AccessDenied` if there is none, or more than one."""
        roots = self.find_subtrees(role, caller, domain)
        if not roots:
            self.require(role, method, caller, domain)
        if len(roots) > 1:
            message = (
                f"{caller.principal} has the {role.label} role only in parts of {domain}; specify one "
                f"of these domains: {_join_truncated(roots)}"
            )
            denial = _access_denied(method, caller.principal, message, role)
            denial.metadata["next_step"] = f"add --in {roots[0]}, or another of these domains"
            raise denial
        return roots[0]

    def build_visibility_predicate(self, caller: Caller) -> DomainVisibility:
        """Returns a predicate for whether the caller may read a domain's data.

        The predicate always uses the current permissions, so a long-running RPC can retain it.
        """

        def sees(domain: str) -> bool:
            return self.allows(Role.VIEWER, caller, domain)

        return sees

    def list_visible_roots(self, caller: Caller) -> list[str]:
        """Returns the sorted IDs of the active domains that the caller may read, but whose parents it may not."""
        records = self._state.authority.records
        if not self.enforced:
            return sorted(domain for domain in records if records[domain].parent not in records)
        roots = self.grants().subtrees_with_role(self.resolve_principal(caller), Role.VIEWER)
        return [root for root in roots if root in records]

    def allows(self, role: Role, caller: Caller, domain: str) -> bool:
        """Returns whether the caller has `role` in `domain`. Always True if RBAC is disabled."""
        return not self.enforced or self._has_role(self.resolve_principal(caller), role, domain)

    def check_domain(self, method: str, caller: Caller, domain: str) -> None:
        """Authorizes a request again once the domain of its resource is known. Raises `AccessDenied`.

        Move requests are skipped, because `authorize` has already checked their source and target domains.
        """
        rule = METHODS.get(method)
        if not self.enforced or rule is None or rule.scope is ScopeRule.NAME_AND_DOMAIN:
            return
        if denial := self.find_denial(method, rule.role, self.resolve_principal(caller), {domain}, ()):
            raise denial

    def require(self, role: Role, action: str, caller: Caller, domain: str) -> None:
        """Raises `AccessDenied` unless the caller has `role` in `domain`. The error reveals the domain's ID.

        `action` is the method name, optionally followed by a description of the restricted operation.
        """
        if not self.enforced:
            return
        denial = self.find_denial(action, role, self.resolve_principal(caller), {domain}, {domain})
        if denial is not None:
            raise denial

    def find_highest_domain_with_role(self, role: Role, caller: Caller, domain: str) -> str:
        """Returns the highest ancestor of `domain` in which the caller has `role`, or `domain` if there is none."""
        path = self._state.authority.get_path(domain) or (domain,)
        if not self.enforced:
            return path[0]
        grants, principal = self.grants(), self.resolve_principal(caller)
        return next((ancestor for ancestor in path if grants.has_role(principal, role, ancestor)), domain)

    def find_denial(
        self,
        action: str,
        role: Role,
        principal: Principal,
        domains: Collection[str],
        requested_domains: Collection[str],
    ) -> AccessDenied | None:
        """Returns the error for a principal that is missing a required role, or None if access is allowed.

        The error reveals a domain only if the request mentions the domain or the caller may read it. A caller therefore
        cannot distinguish a forbidden resource from a nonexistent resource.

        Args:
            action: The method or operation, for the error message.
            role: The required role.
            principal: The caller.
            domains: The domains in which the role is required. If empty, the role in any domain is sufficient. For an
                unknown domain, the role is required in this controller's domain.
            requested_domains: The domains that the request mentions explicitly.
        """
        if role is Role.ANYBODY:
            return None
        denied_domains = [domain for domain in sorted(domains) if not self._has_role(principal, role, domain)]
        if not denied_domains and (domains or self.grants().subtrees_with_role(principal, role)):
            return None
        revealable_domains = (
            domain[:MAX_ID_LENGTH]
            for domain in denied_domains
            if domain != UNKNOWN_DOMAIN
            and (domain in requested_domains or self._has_role(principal, Role.VIEWER, domain))
        )
        domain = next(revealable_domains, "")
        explanation = self._explain_missing_role(role, principal, domain, is_anywhere=not denied_domains)
        message = f"{action.lstrip('/')} {explanation}"
        denial = _access_denied(action, principal.principal, message, role, domain)
        if not is_member(principal.principal):
            denial.metadata["next_step"] = "authenticate with a user certificate or an OIDC token"
        if denied_domains and not domain:
            denial.hidden_domain = denied_domains[0]
        return denial

    def _explain_missing_role(self, role: Role, principal: Principal, domain: str, *, is_anywhere: bool) -> str:
        """Describes the missing role and how to obtain it. `domain` is empty if no domain is to be revealed."""
        if not is_member(principal.principal):
            return (
                f"requires the {role.label} role, but {principal.principal} is not a user and cannot be granted roles"
            )
        scope_text = (
            f"in domain {domain}"
            if domain
            else "in at least one domain"
            if is_anywhere
            else "for the requested resource"
        )
        requirement = (
            f"requires the {role.label} role {scope_text}, but {principal.principal} has "
            f"{self._format_roles(principal)}"
        )
        own_path = self._state.authority.get_path(self._own_domain) or (self._own_domain,)
        for limit in principal.confining_domains:
            confinement = f"these credentials are valid only in {limit} and its subdomains"
            if domain in own_path and not self._state.authority.is_within(domain, limit):
                return (
                    f"{requirement}; {confinement}, so no role binding can help: ask a user who was "
                    f"enrolled in {domain}"
                )
            # Saying whether any other domain is within the limit would reveal whether it exists.
            if limit not in ("", own_path[0]) and domain not in own_path and not is_anywhere:
                requirement += f"; {confinement}"
        is_known_to_exist = domain in own_path or (domain and self._has_role(principal, Role.VIEWER, domain))
        # A caller that has a role in another domain has probably mistyped the name.
        if not (is_anywhere or is_known_to_exist) and self.grants().for_principal(principal):
            return (
                f"{requirement}; the resource is not known to this controller or you are not allowed to view "
                "it: check the name, or ask a domain-admin to grant you the role"
            )
        return (
            f"{requirement}; a domain-admin can grant the role with: souverixctl create role-binding "
            f"{domain or 'DOMAIN'} --role {role.label} --member {shlex.quote(principal.principal)}"
        )

    def _has_role(self, principal: Principal, role: Role, domain: str) -> bool:
        """Returns whether the principal has `role` in `domain`, or in this controller's domain if `domain` is
        unknown.
        """
        is_known = self._state.authority.get_record(domain) is not None
        return self.grants().has_role(principal, role, domain if is_known else self._own_domain)

    def resolve_principal(self, caller: Caller) -> Principal:
        """Returns the caller's principal, confined to the subtrees of the issuing and forwarding domains."""
        confining_domains = [caller.issued_by] if caller.issued_by else []
        if caller.via:
            confining_domains.append(forwarded_from(self._state, caller.via))
        return Principal(caller.principal, tuple(confining_domains), caller.groups)

    def grants(self) -> Grants:
        """Returns the current grants of all principals."""
        if self._grants is None:
            root = find_root_domain(self._state, self._own_domain)
            admin_grants = [(admin, Grant(Role.FLEET_ADMIN, root, "")) for admin in self._admins]
            self._grants = Grants([*admin_grants, *read_bindings(self._state)], self._state.authority, root)
        return self._grants

    def _authorize_unscoped_list(self, method: str, request: Any, caller: Caller, role: Role) -> None:
        """Requires `role` in any domain. A request that covers a single subtree becomes the request for that subtree.

        Tokens are bound to the request, so both forms then share their tokens, also with replicas of release 0.1.0.
        """
        if denial := self.find_denial(method, role, self.resolve_principal(caller), (), ()):
            raise denial
        match self.find_listed_subtrees(method, caller):
            case [root] if "include_subtree" in request.DESCRIPTOR.fields_by_name:
                request.domain, request.include_subtree = root, True

    def _format_roles(self, principal: Principal) -> str:
        grants = sorted({f"{grant.role.label} in {grant.domain}" for grant in self.grants().for_principal(principal)})
        return _join_truncated(grants) or "no role"


def _join_truncated(names: list[str]) -> str:
    joined_names = ", ".join(names[:MAX_LISTED_DOMAINS])
    return (
        f"{joined_names} and {len(names) - MAX_LISTED_DOMAINS} more"
        if len(names) > MAX_LISTED_DOMAINS
        else joined_names
    )


def _access_denied(
    action: str, principal: str, message: str, role: Role | None = None, domain: str = ""
) -> AccessDenied:
    """Builds an `AccessDenied` error. `domain`, if given, is the domain in which the role is missing."""
    metadata = {"principal": principal, "method": action.partition(" ")[0].lstrip("/")}
    if role is not None:
        metadata["role"] = role.label
    if domain:
        metadata["domain"] = domain
    return AccessDenied(message, **metadata)
