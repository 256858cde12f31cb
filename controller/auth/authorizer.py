"""Checks whether a caller may make a call. Denies by default, and limits lists to the domains the caller may see.

The rules are in `controller.auth.methods`, the grants in `controller.auth.bindings`.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterable
from typing import Any

from controller.auth.bindings import ROLE_BINDING, Grant, Grants, Principal, read_bindings
from controller.auth.caller import Caller
from controller.auth.methods import METHODS, OPEN_SERVICES
from controller.auth.roles import Role
from controller.auth.scope import NOT_KNOWN, ScopeRule, domains_of, root_of, stated_domains
from controller.errors.exceptions import AccessDenied
from controller.fleet.facts import forwarded_from
from federation.events.aspects import AUTHORITY, EXISTENCE, GENESIS, RETIREMENT
from federation.state.state import Applied, State

#: How many domains the message of a denial names.
MAX_DOMAINS_NAMED = 5


#: Aspects whose facts decide who may do what, and where.
GRANTING_ASPECTS = frozenset({ROLE_BINDING.aspect, AUTHORITY, GENESIS, RETIREMENT})

#: Maximum length of a domain id, in characters. Longer input is truncated to this in messages.
MAX_ID_LENGTH = 63

#: What a controller's own certificate may call at its replicas, for `doctor`. Who has that key also has the log.
OWN_METHODS = frozenset(
    f"/souverix.v1.ControllerService/{name}" for name in ("GetStatus", "ListPeers")
)

#: Tells whether a caller may read the data of a domain.
DomainVisibility = Callable[[str], bool]


def sees_all(domain: str) -> bool:
    """The `DomainVisibility` of a reader that needs no role."""
    return True


class Authorizer:
    """The authorizer of one controller. `admins` have the role fleet-admin by configuration."""

    def __init__(
        self, state: State, own_domain: str, admins: Iterable[str] = (), *, enforced: bool = False
    ) -> None:
        self._state = state
        self._own_domain = own_domain
        self._admins = tuple(admins)
        self.enforced = enforced
        #: Increases when permissions may have changed. Long-running calls are then checked again.
        self.version = 0
        self._grants: Grants | None = None

    def note(self, applied: Applied) -> None:
        """Drops the cached grants if a commit changed role bindings or the domain tree."""
        if applied.of(*GRANTING_ASPECTS) or any(
            key.subject.startswith("bindings/") for key in applied.of(EXISTENCE)
        ):
            self._grants = None
            self.version += 1

    def admit(self, method: str, request: Any, caller: Caller) -> None:
        """Lets a call pass, or raises `AccessDenied`.

        May change `request`: a list is limited to what the caller may see.

        Callers without a certificate may open the streams for machines, which check the identity themselves.
        """
        if not self.enforced or method.startswith(OPEN_SERVICES):
            return
        rule = METHODS.get(method)
        if rule is None:
            message = f"the contract names no role for {method.lstrip('/')}: nobody may call it"
            raise _denied(method, caller.principal, message)
        if caller.principal.partition(":")[0] in rule.machines:
            return
        own = (f"controller:{self._state.controller}", self._own_domain)
        if method in OWN_METHODS and (caller.principal, caller.issued_by) == own:
            return
        if rule.machines and rule.role is Role.ANYBODY:
            if caller.issued_by:
                kinds = " or ".join(sorted(rule.machines))
                message = f"{caller.principal} is no {kinds}, which {method.lstrip('/')} is for"
                raise _denied(method, caller.principal, message)
            return
        principal = self.principal_of(caller)
        within = forwarded_from(self._state, caller.via)
        domains = domains_of(rule.scope, request, self._state, self._own_domain, within)
        if not domains and rule.scope is ScopeRule.LISTED:
            self._limit_to_visible(method, request, principal, rule.role)
            return
        stated = stated_domains(rule.scope, request, self._own_domain)
        if denial := self.denial(method, rule.role, principal, domains, stated):
            raise denial

    def sees(self, caller: Caller) -> DomainVisibility:
        """Returns a predicate that tells whether the caller may read a domain's data.

        A long-running call can keep the predicate: it follows changes of permissions.
        """

        def sees(domain: str) -> bool:
            return self.allows(Role.VIEWER, caller, domain)

        return sees

    def allows(self, role: Role, caller: Caller, domain: str) -> bool:
        """Tells whether a caller has a role in a domain, or needs none."""
        return not self.enforced or self._covers(self.principal_of(caller), role, domain)

    def check_domain(self, method: str, caller: Caller, domain: str) -> None:
        """Checks the permission again, once the domain of the named resource is known. Raises `AccessDenied`.

        Does nothing for a move: it is made in the domain above source and target, and `admit` has checked both of
        these.
        """
        rule = METHODS.get(method)
        if not self.enforced or rule is None or rule.scope is ScopeRule.NAME_AND_DOMAIN:
            return
        if denial := self.denial(method, rule.role, self.principal_of(caller), {domain}, ()):
            raise denial

    def require(self, role: Role, action: str, caller: Caller, domain: str) -> None:
        """Raises `AccessDenied` unless the caller has a role. `action` is a method, or a part of what it can do.

        The refusal names the domain.
        """
        if not self.enforced:
            return
        denial = self.denial(action, role, self.principal_of(caller), {domain}, {domain})
        if denial is not None:
            raise denial

    def topmost(self, role: Role, caller: Caller, domain: str) -> str:
        """Returns the topmost domain on the path to `domain` in which the caller has a role; else `domain` itself."""
        path = self._state.authority.path_of(domain) or (domain,)
        if not self.enforced:
            return path[0]
        grants, principal = self.grants(), self.principal_of(caller)
        return next(
            (ancestor for ancestor in path if grants.covers(principal, role, ancestor)), domain
        )

    def denial(
        self,
        action: str,
        role: Role,
        principal: Principal,
        domains: Collection[str],
        stated: Collection[str],
    ) -> AccessDenied | None:
        """Returns why a caller may not do something in these domains, or None if it may.

        Without domains, the role in any domain is enough. For a domain that is not known here, the caller needs the
        role in the controller's own domain; the service then reports that the domain is unknown.

        The refusal names a domain only if the caller has `stated` it or may read it. So it is the same for a foreign
        resource and for one that does not exist.
        """
        if role is Role.ANYBODY:
            return None
        missing = [
            domain for domain in sorted(domains) if not self._covers(principal, role, domain)
        ]
        if not missing and (domains or self.grants().reach(principal, role)):
            return None
        detail = (
            domain[:MAX_ID_LENGTH]
            for domain in missing
            if domain != NOT_KNOWN
            and (domain in stated or self._covers(principal, Role.VIEWER, domain))
        )
        domain = next(detail, "")
        message = (
            f"{action.lstrip('/')} {self._advice(role, principal, domain, is_anywhere=not missing)}"
        )
        denial = _denied(action, principal.principal, message, role, domain)
        if missing and not domain:
            denial.hidden_domain = missing[0]
        return denial

    def _advice(self, role: Role, principal: Principal, domain: str, *, is_anywhere: bool) -> str:
        """Returns the missing role and the next step. `domain` is empty if the refusal names none."""
        where = (
            f"over domain {domain}"
            if domain
            else "somewhere"
            if is_anywhere
            else "for what it names"
        )
        needs = f"needs the role {role.label} {where}, and {principal.principal} has {self._format_roles(principal)}"
        own_path = self._state.authority.path_of(self._own_domain) or (self._own_domain,)
        surely_exists = domain in own_path or (
            domain and self._covers(principal, Role.VIEWER, domain)
        )
        # A caller with a role elsewhere has more likely mistyped a name.
        if not (is_anywhere or surely_exists) and self.grants().of(principal):
            return (
                f"{needs}; it is not known to this controller, or not yours to see: check the name, or ask a "
                "domain-admin there for the role"
            )
        return (
            f"{needs}; somebody who is domain-admin there can give it: "
            f"souverixctl create role-binding {domain or 'DOMAIN'} --role {role.label} "
            f"--member {shlex.quote(principal.principal)}"
        )

    def _covers(self, principal: Principal, role: Role, domain: str) -> bool:
        is_known = self._state.authority.record_of(domain) is not None
        return self.grants().covers(principal, role, domain if is_known else self._own_domain)

    def principal_of(self, caller: Caller) -> Principal:
        """Returns the caller's principal. Its grants are limited to the subtrees of its issuer and its forwarder."""
        bounds = [caller.issued_by] if caller.issued_by else []
        if caller.via:
            bounds.append(forwarded_from(self._state, caller.via))
        return Principal(caller.principal, tuple(bounds), caller.groups)

    def grants(self) -> Grants:
        """Returns the current grants of all principals."""
        if self._grants is None:
            root = root_of(self._state, self._own_domain)
            configured = [(admin, Grant(Role.FLEET_ADMIN, root, "")) for admin in self._admins]
            self._grants = Grants(
                [*configured, *read_bindings(self._state)], self._state.authority, root
            )
        return self._grants

    def _limit_to_visible(
        self, method: str, request: Any, principal: Principal, role: Role
    ) -> None:
        """Limits a list of all domains to the domains that the caller may see."""
        if denial := self.denial(method, role, principal, (), ()):
            raise denial
        reach = self.grants().reach(principal, role)
        root = root_of(self._state, self._own_domain)
        if root in reach:
            return
        if len(reach) > 1 or "include_subtree" not in request.DESCRIPTOR.fields_by_name:
            message = (
                f"{principal.principal} may not see all domains at once; ask for a domain of: "
                f"{_abbreviate(reach)}"
            )
            raise _denied(method, principal.principal, message, role)
        request.domain, request.include_subtree = reach[0], True

    def _format_roles(self, principal: Principal) -> str:
        grants = sorted({f"{g.role.label} over {g.domain}" for g in self.grants().of(principal)})
        return _abbreviate(grants) or "no role"


def _abbreviate(names: list[str]) -> str:
    listed = ", ".join(names[:MAX_DOMAINS_NAMED])
    return (
        f"{listed} and {len(names) - MAX_DOMAINS_NAMED} more"
        if len(names) > MAX_DOMAINS_NAMED
        else listed
    )


def _denied(
    action: str, principal: str, message: str, role: Role | None = None, domain: str = ""
) -> AccessDenied:
    """Returns the refusal. `domain` is where the role is missing; empty: the caller has it nowhere."""
    metadata = {"principal": principal, "method": action.partition(" ")[0].lstrip("/")}
    if role is not None:
        metadata["role"] = role.label
    if domain:
        metadata["domain"] = domain
    return AccessDenied(message, **metadata)
