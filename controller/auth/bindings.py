"""Works out who has which role in which domain, from bindings, configuration and certificates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controller.auth.roles import BINDABLE, Role
from controller.fleet.facts import Facts, exists, state_of
from controller.fleet.resource import ResourceKind
from federation.events import aspects
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from souverix.v1 import access_pb2

ROLE_BINDING = ResourceKind(access_pb2.RoleBinding, "bindings", aspects.ROLE_BINDING)


class Grant(NamedTuple):
    """A role in a domain and all domains below it."""

    role: Role
    domain: str
    #: Resource name of the binding that grants the role. Empty: granted by the configuration.
    binding: str


class Principal(NamedTuple):
    """A caller's name and groups, and the limits of its grants."""

    principal: str
    #: Each grant is limited to the subtrees of these domains: that of the authority that issued the certificate, and
    #: that of the controller that forwarded the call. Empty: no limit.
    bounds: tuple[str, ...] = ()
    #: Groups of the caller. Bindings for them count as well.
    groups: tuple[str, ...] = ()


def read_bindings(facts: Facts) -> Iterator[tuple[str, Grant]]:
    """Yields each member of each binding in force, with its grant."""
    state = state_of(facts)
    for domain, subject in list(state.subjects_everywhere("bindings")):
        winner = facts.winner(Key(domain, subject, aspects.ROLE_BINDING))
        if winner is None or not exists(facts, domain, subject):
            continue
        spec = winner.body()
        if int(spec.role) not in BINDABLE:
            continue
        for member in spec.members:
            yield member, Grant(Role(spec.role), domain, f"domains/{domain}/{subject}")


class Grants:
    """The grants of all principals at one time."""

    def __init__(
        self, members: Iterable[tuple[str, Grant]], authority: AuthorityTable, root: str
    ) -> None:
        self._authority = authority
        self._root = root
        self._by_member: dict[str, list[Grant]] = {}
        for member, grant in members:
            self._by_member.setdefault(member, []).append(grant)

    def of(self, principal: Principal) -> list[Grant]:
        """Returns a caller's grants, each narrowed to the caller's bounds. Omits grants outside the bounds."""
        grants = []
        granted = (
            g
            for member in (principal.principal, *principal.groups)
            for g in self._by_member.get(member, ())
        )
        for grant in granted:
            domain: str | None = self._root if grant.role is Role.FLEET_ADMIN else grant.domain
            for bound in principal.bounds:
                domain = self._intersect(domain, bound)
                if domain is None:
                    break
            else:
                grants.append(Grant(grant.role, domain or self._root, grant.binding))
        return grants

    def reach(self, principal: Principal, role: Role) -> list[str]:
        """Returns the topmost domains in which a caller has at least this role, sorted."""
        domains = {grant.domain for grant in self.of(principal) if grant.role.includes(role)}
        return sorted(
            domain
            for domain in domains
            if not any(
                other != domain and self._authority.is_within(domain, other) for other in domains
            )
        )

    def covers(self, principal: Principal, role: Role, domain: str) -> bool:
        """Returns whether a caller has at least this role in a domain."""
        return any(
            grant.role.includes(role) and self._authority.is_within(domain, grant.domain)
            for grant in self.of(principal)
        )

    def _intersect(self, one: str | None, other: str) -> str | None:
        """Returns the top domain of the part that two subtrees have in common, or None if they have none."""
        if one is None or self._authority.is_within(one, other):
            return one
        return other if self._authority.is_within(other, one) else None
