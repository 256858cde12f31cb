"""The data that other features contribute to the graph's outline, through `Host.provide`."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from controller.auth.caller import Caller
from controller.readmodel.domain_summaries import DomainSummaries
from controller.readmodel.row_groups import Rows
from souverix.v1 import domain_pb2


class ReadsDomains(Protocol):
    """Builds the Domain messages for one response."""

    def require_summaries(self, request_field: str) -> DomainSummaries:
        """Returns the node statistics that a request field needs. Raises `InvalidField` in the BASIC view."""

    def read(self, domain: str) -> domain_pb2.Domain | None:
        """Returns a domain, or None if it does not exist."""


@dataclass(frozen=True, slots=True)
class DomainSource:
    """Provided by the domains feature."""

    #: Returns a reader that shows the given domains as ListDomains would.
    create_reader: Callable[[domain_pb2.ListDomainsRequest, Sequence[str], Caller], Awaitable[ReadsDomains]]


@dataclass(frozen=True, slots=True)
class RolloutSource:
    """Provided by the rollouts feature."""

    #: Takes a rollout name and a domain. Returns the subtree's node rows by `RolloutWaveCounts` field, or None if the
    #: domain takes part in no such staged rollout.
    classify_nodes: Callable[[str, str], Awaitable[Mapping[str, Rows] | None]]
