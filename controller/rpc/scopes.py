"""The domains that a list or a watch covers, by `domain` and `include_subtree`. Without `domain`: all known here."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import check_domain_filter, check_id
from controller.replica.replica import Replica


class Scope:
    """The domains that one request covers. Raises `InvalidWrite` or `NotFound` for an invalid domain."""

    def __init__(self, replica: Replica, request: Any) -> None:
        self._authority = replica.state.authority
        self._tree = replica.nodes.tree
        self._domain: str = request.domain
        self._include_subtree: bool = request.include_subtree
        if self._domain:
            check_domain(replica.state, check_id(self._domain, "domain"))

    def domains(self) -> list[str]:
        """Returns the covered domains."""
        if not self._domain:
            return list(self._authority.records)
        if self._include_subtree:
            return self._tree.subtree(self._domain)
        return [self._domain]

    def holds(self, domain: str) -> bool:
        """Tells whether the request covers this domain."""
        if not self._domain or domain == self._domain:
            return True
        return self._include_subtree and self._authority.is_within(domain, self._domain)


def domain_filter(replica: Replica, request: Any) -> Callable[[str], bool]:
    """Returns a test for the domains that a request covers.

    Unlike `Scope`, it accepts a domain that is not known here. Raises `InvalidWrite` for an invalid id.
    """
    top: str = request.domain
    check_domain_filter(top)
    if top and request.include_subtree:
        return lambda domain: replica.state.authority.is_within(domain, top)
    return lambda domain: top in ("", domain)
