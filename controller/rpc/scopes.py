"""Resolves a list or watch request's `domain` and `include_subtree` fields.

An empty `domain` selects all domains in which the caller has the method's role. Handlers must therefore select their
domains here, and never read an empty `domain` as "no restriction".
"""

from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.fleet.twin.domain import check_domain, is_known_domain
from controller.fleet.twin.fields import check_domain_filter
from controller.replica.replica import Replica
from federation.limits.values import check_id
from federation.state.retirement import domains_retired_after
from federation.state.state import FederationState


class DomainScope:
    """The domains that a request covers. A historical request also covers domains that have since been retired.

    A resumed watch sets `include_deleted`, because its client may still have the resources of a deleted domain. The
    constructor raises `InvalidWrite` or `NotFound` for an invalid domain.
    """

    def __init__(self, replica: Replica, request: Any, caller: Caller, *, include_deleted: bool = False) -> None:
        self._state = replica.state
        self._include_deleted = include_deleted
        self._tree = replica.nodes.tree
        self._single_domain: str = "" if request.include_subtree else request.domain
        self._retired_since = retired_since(replica.state, request)
        if request.domain and request.domain not in self._retired_since:
            check_domain(replica.state, check_id(request.domain, "domain"))
        #: See `find_roots`.
        self.roots = find_roots(replica, request, caller)
        #: Returns whether the request covers a domain.
        self.covers = domain_filter(replica, request, caller)

    def domains(self) -> list[str]:
        """Returns the covered domains."""
        if self._single_domain:
            return [self._single_domain]
        live_domains: Iterable[str] = self._state.authority.records
        if self.roots is not None:
            list_subtree = self._state.authority.list_subtree if self._include_deleted else self._tree.subtree
            live_domains = chain.from_iterable(map(list_subtree, self.roots))
        return [*live_domains, *filter(self.covers, self._retired_since)]

    def hides(self, domain: str) -> bool:
        """Returns whether a list omits the resources of a covered domain, because the domain was deleted."""
        return self.roots is not None and not is_known_domain(self._state, domain)


def find_roots(replica: Replica, request: Any, caller: Caller) -> list[str] | None:
    """Returns the sorted topmost domains that a request covers, or None if it covers the whole federation."""
    if request.domain:
        return [request.domain]
    return replica.authorizer.find_listed_subtrees(method_for_request(request), caller)


def retired_since(state: FederationState, request: Any) -> list[str]:
    """Returns the domains retired after the request's `as_of_time`, or an empty list if that field is unset."""
    if not is_historical_request(request):
        return []
    return domains_retired_after(state, request.as_of_time.ToMilliseconds())


def is_historical_request(request: Any) -> bool:
    """Returns whether a request sets `as_of_time`."""
    return "as_of_time" in request.DESCRIPTOR.fields_by_name and request.HasField("as_of_time")


def domain_filter(replica: Replica, request: Any, caller: Caller) -> Callable[[str], bool]:
    """Returns a predicate for the domains that a request covers.

    A request type without the field `include_subtree` always covers subtrees. Unlike `DomainScope`, this function
    accepts an unknown domain. Raises `InvalidWrite` for an invalid ID.
    """
    requested_domain: str = request.domain
    check_domain_filter(requested_domain)
    if requested_domain and not getattr(request, "include_subtree", True):
        return lambda domain: domain == requested_domain
    if (roots := find_roots(replica, request, caller)) is None:
        return lambda _: True
    root_set, state = frozenset(roots), replica.state
    return lambda domain: not root_set.isdisjoint(state.authority.get_path(domain) or (domain,))
