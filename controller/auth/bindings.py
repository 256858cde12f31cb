"""Computes each principal's roles per domain from role bindings, configuration and certificates."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controller.auth.roles import BINDABLE_ROLES, Role
from controller.fleet.resource import ResourceKind
from controller.fleet.state_view import StateView, committed_state, exists
from federation.events import aspects
from federation.events.features import is_understood
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from souverix.v1 import access_pb2

ROLE_BINDING = ResourceKind(access_pb2.RoleBinding, "bindings", aspects.ROLE_BINDING)


class Grant(NamedTuple):
    """A role in a domain and all its descendants."""

    role: Role
    domain: str
    #: Resource name of the role binding. Empty if the configuration grants the role.
    binding: str


class Principal(NamedTuple):
    """A caller's name and groups, and the subtrees to which its grants are confined."""

    principal: str
    #: Grants apply only within the subtrees of these domains: the domain whose CA issued the certificate, and the
    #: domain of the controller that forwarded the request. If empty, grants are not confined.
    confining_domains: tuple[str, ...] = ()
    #: The caller's groups. Their role bindings also apply to the caller.
    groups: tuple[str, ...] = ()


def read_bindings(state_view: StateView) -> Iterator[tuple[str, Grant]]:
    """Yields a (member, grant) pair for every member of every active role binding."""
    state = committed_state(state_view)
    for domain, subject in list(state.iter_subjects_in_all_domains("bindings")):
        winning_write = state_view.winner(Key(domain, subject, aspects.ROLE_BINDING))
        if winning_write is None or not exists(state_view, domain, subject):
            continue
        spec = winning_write.body()
        # An unknown field could restrict the grant, for example to a period of time.
        if int(spec.role) not in BINDABLE_ROLES or not is_understood(spec):
            continue
        for member in spec.members:
            yield member, Grant(Role(spec.role), domain, f"domains/{domain}/{subject}")


class Grants:
    """A snapshot of the grants of all principals."""

    def __init__(self, members: Iterable[tuple[str, Grant]], authority: AuthorityTable, root: str) -> None:
        self._authority = authority
        self._root = root
        self._by_member: dict[str, list[Grant]] = {}
        for member, grant in members:
            self._by_member.setdefault(member, []).append(grant)

    def for_principal(self, principal: Principal) -> list[Grant]:
        """Returns a caller's grants, narrowed to the subtrees to which the caller is confined."""
        grants = []
        member_grants = (
            member_grant
            for member in (principal.principal, *principal.groups)
            for member_grant in self._by_member.get(member, ())
        )
        for grant in member_grants:
            domain: str | None = self._root if grant.role is Role.FLEET_ADMIN else grant.domain
            for confining_domain in principal.confining_domains:
                domain = self._intersect(domain, confining_domain)
                if domain is None:
                    break
            else:
                grants.append(Grant(grant.role, domain or self._root, grant.binding))
        return grants

    def subtrees_with_role(self, principal: Principal, role: Role) -> list[str]:
        """Returns the sorted roots of the subtrees in which the principal has `role` or a role that includes it."""
        domains = {grant.domain for grant in self.for_principal(principal) if grant.role.includes(role)}
        return sorted(
            domain
            for domain in domains
            if not any(other != domain and self._authority.is_within(domain, other) for other in domains)
        )

    def has_role(self, principal: Principal, role: Role, domain: str) -> bool:
        """Returns whether the principal has `role`, or a role that includes it, in `domain`."""
        return any(
            grant.role.includes(role) and self._authority.is_within(domain, grant.domain)
            for grant in self.for_principal(principal)
        )

    def _intersect(self, first: str | None, second: str) -> str | None:
        """Returns the root of the intersection of two subtrees, or None if they are disjoint."""
        if first is None or self._authority.is_within(first, second):
            return first
        return second if self._authority.is_within(second, first) else None
