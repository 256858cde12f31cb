"""Resolves a list or watch request's `domain` and `include_subtree` fields. An empty `domain` selects all domains."""

from collections.abc import Callable
from typing import Any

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

    def __init__(self, replica: Replica, request: Any, *, include_deleted: bool = False) -> None:
        self._state = replica.state
        self._include_deleted = include_deleted
        self._authority = replica.state.authority
        self._tree = replica.nodes.tree
        self._domain: str = request.domain
        self._include_subtree: bool = request.include_subtree
        self._retired_since = retired_since(replica.state, request)
        if self._domain and self._domain not in self._retired_since:
            check_domain(replica.state, check_id(self._domain, "domain"))

    def domains(self) -> list[str]:
        """Returns the covered domains."""
        if self._domain and not self._include_subtree:
            return [self._domain]
        if self._domain and self._include_deleted:
            return list(self._authority.list_subtree(self._domain))
        live_domains = self._tree.subtree(self._domain) if self._domain else self._authority.records
        return [*live_domains, *filter(self.covers, self._retired_since)]

    def covers(self, domain: str) -> bool:
        """Returns whether the request covers `domain`."""
        if not self._domain or domain == self._domain:
            return True
        return self._include_subtree and self._authority.is_within(domain, self._domain)

    def hides(self, domain: str) -> bool:
        """Returns whether a list omits the resources of a covered domain, because the domain was deleted."""
        return bool(self._domain) and not is_known_domain(self._state, domain)


def retired_since(state: FederationState, request: Any) -> list[str]:
    """Returns the domains retired after the request's `as_of_time`, or an empty list if that field is unset."""
    if not is_historical_request(request):
        return []
    return domains_retired_after(state, request.as_of_time.ToMilliseconds())


def is_historical_request(request: Any) -> bool:
    """Returns whether a request sets `as_of_time`."""
    return "as_of_time" in request.DESCRIPTOR.fields_by_name and request.HasField("as_of_time")


def domain_filter(replica: Replica, request: Any) -> Callable[[str], bool]:
    """Returns a predicate for the domains that a request covers.

    Unlike `DomainScope`, this accepts an unknown domain. Raises `InvalidWrite` for an invalid ID.
    """
    requested_domain: str = request.domain
    check_domain_filter(requested_domain)
    if requested_domain and request.include_subtree:
        return lambda domain: replica.state.authority.is_within(domain, requested_domain)
    return lambda domain: requested_domain in ("", domain)
