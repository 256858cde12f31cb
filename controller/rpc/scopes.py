"""The domains that a list or a watch covers, by `domain` and `include_subtree`. Without `domain`: all known here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import check_domain_filter, check_id
from controller.replica.replica import Replica
from federation.state.retirement import domains_retired_after
from federation.state.state import FederationState


class Scope:
    """The domains that one request covers. One for a past time also covers those that were retired since.

    Raises `InvalidWrite` or `NotFound` for an invalid domain.
    """

    def __init__(self, replica: Replica, request: Any) -> None:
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
        present = self._tree.subtree(self._domain) if self._domain else self._authority.records
        return [*present, *filter(self.holds, self._retired_since)]

    def holds(self, domain: str) -> bool:
        """Tells whether the request covers this domain."""
        if not self._domain or domain == self._domain:
            return True
        return self._include_subtree and self._authority.is_within(domain, self._domain)


def retired_since(state: FederationState, request: Any) -> list[str]:
    """Returns the domains that were retired after the `as_of_time` of a request; none if it asks for the present."""
    if not asks_for_past(request):
        return []
    return domains_retired_after(state, request.as_of_time.ToMilliseconds())


def asks_for_past(request: Any) -> bool:
    """Tells whether a request has an `as_of_time`."""
    return "as_of_time" in request.DESCRIPTOR.fields_by_name and request.HasField("as_of_time")


def domain_filter(replica: Replica, request: Any) -> Callable[[str], bool]:
    """Returns a test for the domains that a request covers.

    Unlike `Scope`, it accepts a domain that is not known here. Raises `InvalidWrite` for an invalid id.
    """
    top: str = request.domain
    check_domain_filter(top)
    if top and request.include_subtree:
        return lambda domain: replica.state.authority.is_within(domain, top)
    return lambda domain: top in ("", domain)
