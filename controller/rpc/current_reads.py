"""Reports how stale a response is, and lets callers require up-to-date reads.

Both use gRPC metadata, because they apply to every method and many responses have no field for staleness.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message import Message

from controller.auth.authorizer import DomainVisibility
from controller.auth.methods import METHODS, OPEN_SERVICES, READ_INPUTS
from controller.auth.scope import ScopeRule, affected_domains, find_listed_node_domain
from controller.errors.exceptions import ServiceError
from controller.eventlog.errors import LogError
from controller.fleet.revisions.sites import find_site, list_connected_subtree
from controller.fleet.state_view import get_subject_domains
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.fields import resolve_field
from controller.readmodel.node_summary import BACKLOG
from controller.replica.log_freshness import ReplicaStale
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.scopes import is_historical_request
from federation.state.state import FederationState
from souverix.index_lag import PENDING_NODES_METADATA, track_index_lag
from souverix.v1 import domain_pb2, graph_pb2, job_pb2, rollout_pb2

#: Request metadata key that requires an up-to-date read. The only valid value is "current".
READ_MODE_METADATA = "souverix-read"
CURRENT = "current"

#: Response metadata key for the time, in RFC 3339, as of which the data is complete. Sent only if the response may be
#: stale.
AS_OF_METADATA = "souverix-as-of"

#: Response metadata key for the cause of the staleness. Sent with `AS_OF_METADATA`.
CAUSE_METADATA = "souverix-as-of-cause"

#: Response metadata key for an abbreviated list of the unreachable domains that the caller may read. Sent with
#: `AS_OF_METADATA`.
DOMAINS_METADATA = "souverix-as-of-domains"


class StalenessCause(StrEnum):
    """The reason why a response may be stale."""

    #: The replica cannot reach its log.
    LOG = "log"
    #: A link to another controller is down, or has not been in sync for long enough.
    LINK = "link"
    #: The links to other controllers are closed until the next scheduled sync.
    SCHEDULE = "schedule"
    #: The domains are behind air gaps whose sync is not overdue.
    AIR_GAP = "air-gap"
    #: Reports are not being recorded or applied, whatever the state of the links.
    STALL = "stall"


#: Timeout for confirming that the replica has read the whole log. A healthy etcd responds within milliseconds.
CONFIRM_TIMEOUT_S = 3.0

#: Timeout for the node index, which serves lists and counts, to catch up with pending changes.
NODE_INDEX_TIMEOUT_S = 3.0

#: Maximum number of unreachable domains listed in an error or in metadata.
MAX_LISTED_DOMAINS = 5

#: Node fields that are computed from policies. A read of only other fields is unaffected by stale policies.
POLICY_DERIVED_FIELDS: Final = frozenset(
    {"*", "drift", "effective_desired_state", "governing_policy", "pending_updates", "supply_chain", "waits"}
    | {"trust.trust_score", "trust.reasons", "trust.key_storage", "trust.steps"}
)

#: Reads that an air-gapped site answers from its own part of an inherited rollout.
_SITE_ROLLOUT_READS: Final = (rollout_pb2.GetRolloutRequest, rollout_pb2.ExplainRolloutRequest)

#: Reads of a rollout's state, which counts only connected nodes, and stays in TAIL until the sites have reported.
_CONNECTED_READS: Final = (rollout_pb2.GetRolloutRequest, job_pb2.GetJobRequest)

_FIELD_PATH_PATTERN = re.compile(r"[a-z_]+(?:\.[a-z_]+)*")


class ReadFreshnessChecker:
    """Checks the freshness of a replica's reads."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._freshness = replica.freshness

    async def check_freshness(self, method: str, request: Any, context: Any, can_read: DomainVisibility) -> None:
        """Sends staleness metadata if the response may be stale. `can_read` filters the domains that it reveals.

        Raises `ServiceError` if the caller requires an up-to-date read that this replica cannot provide.
        """
        rule = METHODS.get(method)
        if rule is None or not _is_read(request):
            return
        consistency = dict(context.invocation_metadata() or ()).get(READ_MODE_METADATA)
        if consistency is not None:
            await self._require_current(method, request, rule.scope, can_read, consistency)
        staleness = self._get_staleness(method, request, rule.scope, can_read)
        if staleness is not None:
            as_of_ms, cause, domains = staleness
            metadata = [(AS_OF_METADATA, _format_time(as_of_ms)), (CAUSE_METADATA, cause.value)]
            known_domains = self._replica.state.authority.records
            if visible_domains := [domain for domain in domains if domain in known_domains and can_read(domain)]:
                metadata.append((DOMAINS_METADATA, _abbreviate(visible_domains)))
            await context.send_initial_metadata(tuple(metadata))

    @contextlib.asynccontextmanager
    async def while_fresh(self, method: str) -> AsyncIterator[None]:
        """Aborts a watch with `ServiceError` if the replica loses contact with the event log.

        The client would otherwise mistake the silence for an absence of changes.
        """
        name = method.rpartition("/")[2]
        if not name.startswith("Watch") or method.startswith(OPEN_SERVICES):
            yield
            return
        try:
            async with self._freshness.abort_if_stale():
                yield
        except ReplicaStale as error:
            raise self._build_stale_replica_error() from error

    def _get_staleness(
        self, method: str, request: Any, scope: ScopeRule, can_read: DomainVisibility
    ) -> tuple[int, StalenessCause, list[str]] | None:
        """Returns (as-of time in ms, cause, unreachable domains), or None if the requested data is up to date."""
        freshness, replica = get_current_freshness(self._replica), self._replica
        if self._freshness.is_stale:
            return freshness.known_ms, StalenessCause.LOG, []
        own_domain = replica.config.controller.domain
        # A multi-domain response with an `as_of_time` field reports each domain's staleness itself.
        if _has_as_of_time(method):
            domains = affected_domains(scope, request, replica.state, own_domain)
        else:
            domains = requested_domains(scope, request, replica.state, own_domain, can_read)
        domains = self._narrow_to_own_site(request, domains, can_read)
        unreachable = freshness.unreachable_domains(sorted(domains))
        if not unreachable:
            return None
        cause = StalenessCause.LINK
        if all(map(freshness.is_air_gapped, unreachable)):
            cause = StalenessCause.AIR_GAP
        elif all(map(freshness.is_between_syncs, unreachable)):
            cause = StalenessCause.SCHEDULE
        elif all(map(freshness.explain_stall, unreachable)):
            cause = StalenessCause.STALL
        return min(unreachable.values()), cause, sorted(unreachable)

    def _narrow_to_own_site(self, request: Any, domains: set[str], can_read: DomainVisibility) -> set[str]:
        """Replaces a rollout's domain with this controller's air-gapped site, if the read returns the site's run."""
        if not isinstance(request, _SITE_ROLLOUT_READS):
            return domains
        tree, own_domain = self._replica.state.authority, self._replica.config.controller.domain
        sites = {domain: find_site(tree, domain, own_domain) for domain in domains}
        return {
            site if site and any(map(can_read, tree.list_subtree(site))) else domain for domain, site in sites.items()
        }

    async def _require_current(
        self, method: str, request: Any, scope: ScopeRule, can_read: DomainVisibility, consistency: str
    ) -> None:
        """Waits until this replica is up to date. Raises `ServiceError` if the requested data may be stale."""
        if consistency != CURRENT:
            raise ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT,
                "READ_MODE_UNKNOWN",
                f"invalid {READ_MODE_METADATA} metadata: the only supported value is {CURRENT!r}",
            )
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await self._freshness.wait_until_current()
        except (LogError, TimeoutError) as error:
            raise self._build_stale_replica_error() from error
        self._check_domains(method, request, scope, can_read)
        if _uses_node_index(method, request):
            await self._wait_for_node_index()

    async def _wait_for_node_index(self) -> None:
        """Waits for the node index to include all pending changes. Raises `ServiceError` on timeout."""
        deadline_s = time.monotonic() + NODE_INDEX_TIMEOUT_S
        while pending := (await self._replica.nodes.catch_up()).pending:
            if time.monotonic() >= deadline_s:
                raise ServiceError(
                    grpc.StatusCode.UNAVAILABLE,
                    "NOT_CURRENT",
                    f"node lists and counts do not include the latest changes yet (pending nodes: {pending})",
                    {"next_step": "retry shortly, or allow stale reads"},
                )

    def _find_input_domains(self, method: str, request: Any, scope: ScopeRule, can_read: DomainVisibility) -> set[str]:
        """Returns the domains that a response can describe, including those that the request only implies."""
        state, own_domain = self._replica.state, self._replica.config.controller.domain
        inputs = READ_INPUTS[method]
        domains = requested_domains(scope, request, state, own_domain, can_read)
        if scope is ScopeRule.ANYWHERE and (inputs.inherited_policies or inputs.descendants):
            # The request's domain has not been authorized, and an error would reveal that it is unreachable.
            domain = getattr(request, "domain", "")
            domains = {domain if domain and can_read(domain) else own_domain}
        domains = self._narrow_to_own_site(request, domains, can_read)
        if inputs.descendants and not _omits_summary(request):
            subtrees = (
                list_connected_subtree(state.authority, domain)
                if isinstance(request, _CONNECTED_READS)
                else state.authority.list_subtree(domain)
                for domain in domains
            )
            domains |= set(filter(can_read, set().union(*subtrees)))
        return domains

    def _check_domains(self, method: str, request: Any, scope: ScopeRule, can_read: DomainVisibility) -> None:
        """Rejects the read if data from a requested domain, or policies inherited from an ancestor, may be stale."""
        state, freshness = self._replica.state, get_current_freshness(self._replica)
        requested = self._find_input_domains(method, request, scope, can_read)
        require_current_domains(freshness, requested)
        ancestors = sorted(
            freshness.unreachable_domains(sorted(find_governing_ancestors(method, request, requested, state)))
        )
        if ancestors:
            raise _build_stale_read_error(
                "POLICIES_NOT_CURRENT",
                ancestors,
                f"the response depends on policies from {_abbreviate(ancestors)}, which may be stale "
                f"{_explain_staleness(freshness, ancestors)}; use read_mask or view to select only fields that do "
                "not depend on policies, or allow stale reads",
            )

    def _build_stale_replica_error(self) -> ServiceError:
        replica = self._replica.config.controller.replica
        as_of = _format_time(get_current_freshness(self._replica).known_ms)
        return ServiceError(
            grpc.StatusCode.UNAVAILABLE,
            "NOT_CURRENT",
            f"replica {replica} cannot reach its event log and only has data up to {as_of}; connect "
            "to another replica, or allow stale reads",
            {"as_of_time": as_of},
        )


def require_current_domains(freshness: Freshness, domains: Iterable[str]) -> None:
    """Raises `ServiceError` if the data from any of `domains` may be stale. The error names those domains."""
    unreachable = sorted(freshness.unreachable_domains(sorted(domains)))
    for domain in unreachable:
        if stall := freshness.explain_stall(domain):
            raise _build_stale_read_error(
                "NOT_CURRENT",
                [domain],
                f"{domain} {stall}, so its data may be stale; see `souverixctl get attention`, or allow stale reads",
            )
    if unreachable:
        raise _build_stale_read_error(
            "NOT_CURRENT",
            unreachable,
            f"data from {_abbreviate(unreachable)} may be stale {_explain_staleness(freshness, unreachable)}; "
            "query the domain's own controller, or allow stale reads",
        )


@contextlib.contextmanager
def report_index_lag(context: Any) -> Iterator[None]:
    """Sets an RPC's trailing metadata if the block has read from a node index that was behind."""
    with track_index_lag() as lag:
        yield
    if lag.pending_node_count:
        context.set_trailing_metadata(((PENDING_NODES_METADATA, str(lag.pending_node_count)),))


def _build_stale_read_error(reason: str, domains: list[str], message: str) -> ServiceError:
    return ServiceError(grpc.StatusCode.UNAVAILABLE, reason, message, {"domain": domains[0]})


def _explain_staleness(freshness: Freshness, domains: list[str]) -> str:
    if all(map(freshness.is_air_gapped, domains)):
        return "because of an air gap"
    return "because a sync link is down or has just reconnected"


def _abbreviate(domains: list[str]) -> str:
    omitted_count = len(domains) - MAX_LISTED_DOMAINS
    return ", ".join(domains[:MAX_LISTED_DOMAINS]) + (f" and {omitted_count} more" if omitted_count > 0 else "")


def _has_as_of_time(method: str) -> bool:
    """Returns whether a method's response has an `as_of_time` that covers sync links. A bookmark's does not."""
    descriptor = descriptor_pool.Default().FindMethodByName(method[1:].replace("/", "."))
    fields = descriptor.output_type.fields_by_name
    return "as_of_time" in fields and "bookmark" not in fields


def _format_time(time_ms: int) -> str:
    """Formats a time in ms as RFC 3339."""
    text = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def _is_read(request: Any) -> bool:
    """Returns whether a request may be a read. Writes and uploads always apply to the latest state, or fail."""
    return isinstance(request, Message) and "request_id" not in request.DESCRIPTOR.fields_by_name


def requested_domains(
    scope: ScopeRule, request: Any, state: FederationState, own_domain: str, can_read: DomainVisibility
) -> set[str]:
    """Returns the domains that a read covers, which may be none.

    A list request without a domain covers every domain for which `can_read` is true, unless it names a node.
    """
    domains = affected_domains(scope, request, state, own_domain)
    if scope is ScopeRule.PARTIAL:
        return set(filter(can_read, domains))
    if not domains and scope is ScopeRule.LISTED:
        node_domain = find_listed_node_domain(request, state)
        if node_domain and can_read(node_domain):
            # A node's commands can also be stored in its former domains, and in any ancestor.
            subject = f"nodes/{request.node.removeprefix('nodes/')}"
            return {
                ancestor
                for domain in get_subject_domains(state, subject)
                for ancestor in filter(can_read, state.authority.get_path(domain) or ())
            }
        domains = set(filter(can_read, state.authority.records))
    if getattr(request, "include_subtree", False):
        domains = {descendant for domain in domains for descendant in state.authority.list_subtree(domain)}
    return domains


def find_governing_ancestors(method: str, request: Any, requested: set[str], state: FederationState) -> set[str]:
    """Returns the ancestors of the `requested` domains whose policies affect the response."""
    if not _depends_on_policies(method, request):
        return set()
    return {ancestor for domain in requested for ancestor in state.authority.get_path(domain) or ()} - requested


def _uses_node_index(method: str, request: Any) -> bool:
    """Returns whether a read uses the live node index."""
    if is_historical_request(request):
        return False
    if getattr(request, "node_filter", ""):
        return True
    return READ_INPUTS[method].node_index and not _omits_summary(request)


def _omits_summary(request: Any) -> bool:
    return _has_domain_view(request) and request.view != domain_pb2.DOMAIN_VIEW_SUMMARY


def _has_domain_view(request: Any) -> bool:
    view = request.DESCRIPTOR.fields_by_name.get("view")
    return view is not None and view.enum_type is domain_pb2.DomainView.DESCRIPTOR


def _depends_on_policies(method: str, request: Any) -> bool:
    if isinstance(request, graph_pb2.GetGroupedGraphRequest) and request.HasField("outline"):
        return True  # An outline includes drift and rollout progress.
    if not READ_INPUTS[method].inherited_policies:
        return _references_policy_derived_field(getattr(request, "node_filter", ""))
    if _has_domain_view(request):
        return bool(request.view == domain_pb2.DOMAIN_VIEW_SUMMARY)
    mask = getattr(request, "read_mask", None)
    if mask is None or not mask.paths:
        return True
    selectors = f"{getattr(request, 'filter', '')} {getattr(request, 'order_by', '')}"
    return any(map(_is_policy_derived, mask.paths)) or _references_policy_derived_field(selectors)


def _references_policy_derived_field(text: str) -> bool:
    fields = (resolve_field(tuple(name.split("."))) for name in _FIELD_PATH_PATTERN.findall(text))
    return any(_is_policy_derived(field.path) for field, _ in filter(None, fields))


def _is_policy_derived(path: str) -> bool:
    return bool(POLICY_DERIVED_FIELDS & {path, path.partition(".")[0]}) or path.startswith(BACKLOG)
