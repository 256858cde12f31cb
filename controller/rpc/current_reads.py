"""Tells callers how old an answer is, and lets them demand current answers.

This uses metadata, because it applies to all methods and many responses have no field for their age.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any, Final

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.message import Message

from controller.auth.authorizer import DomainVisibility
from controller.auth.methods import METHODS, OPEN_SERVICES
from controller.auth.scope import ScopeRule, affected_domains
from controller.errors.exceptions import ServiceError
from controller.eventlog.errors import LogError
from controller.readmodel.fields import field_of
from controller.readmodel.node_summary import BACKLOG
from controller.replica.log_freshness import ReplicaStale
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.rpc.scopes import asks_for_past
from federation.state.state import FederationState
from souverix.v1 import domain_pb2

#: Metadata key with which a caller demands a current answer. The only value is "current".
DEMAND_METADATA = "souverix-read"
CURRENT = "current"

#: Metadata key for the time up to which the requested data is known here, in RFC 3339. Sent only if newer
#: data may exist.
AS_OF_METADATA = "souverix-as-of"

#: Metadata key for the reason why newer data may exist, beside `AS_OF_METADATA`.
CAUSE_METADATA = "souverix-as-of-cause"

#: Metadata key for an abbreviated list of the unreachable domains that the caller may read, beside `AS_OF_METADATA`.
DOMAINS_METADATA = "souverix-as-of-domains"


class Cause(StrEnum):
    """Why an answer may be old."""

    #: The replica cannot reach its log.
    LOG = "log"
    #: A link to another controller is down.
    LINK = "link"
    #: Links to other controllers are closed until the next sync, as configured.
    SCHEDULE = "schedule"


#: Longest wait for the end of the log, in seconds. A healthy etcd answers within milliseconds.
CONFIRM_TIMEOUT_S = 3.0

#: Longest wait for nodes with changes that lists and counts do not include yet, in seconds.
PENDING_TIMEOUT_S = 3.0

#: Maximum number of unreachable domains named in a refusal or in metadata.
MAX_DOMAINS_NAMED = 5


#: Reads that compare facts with the policies along a domain's path. All other reads return what was
#: declared or reported.
EVALUATING_METHODS: Final = frozenset(
    {
        "CountNodes",
        "ExplainNode",
        "GetArtifact",
        "GetAttestation",
        "GetAttestationPolicy",
        "GetDomain",
        "GetNode",
        "ListArtifacts",
        "ListAttentionItems",
        "ListDomains",
        "ListEvents",
        "ListNodes",
        "ListUnverifiedNodes",
        "PreviewJob",
        "PreviewNode",
        "PreviewPolicy",
        "VerifyArtifact",
        "WatchArtifacts",
        "WatchAttentionItems",
        "WatchDomains",
        "WatchNodes",
    }
)

#: Reads that find or count nodes by a table that can be behind the log (`controller/readmodel/live_columns.py`).
COUNTING_METHODS: Final = frozenset(
    {
        "CountNodes",
        "FindAffectedNodes",
        "FindVulnerableNodes",
        "GetDomain",
        "GetGroupedGraph",
        "ListDomains",
        "ListEvents",
        "ListNodeVulnerabilities",
        "ListNodes",
        "ListUnverifiedNodes",
        "ListVulnerabilities",
    }
)

#: Node fields that depend on policies. A read that asks only for other fields does not depend on them.
EVALUATED_FIELDS: Final = frozenset(
    {"*", "drift", "effective_desired_state", "governing_policy", "pending_updates", "supply_chain"}
    | {"trust.trust_score", "trust.reasons", "trust.key_storage", "trust.steps"}
)

_NAMES = re.compile(r"[a-z_]+(?:\.[a-z_]+)*")


class CurrentReads:
    """Checks the reads of one replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._freshness = replica.freshness

    async def begin(self, method: str, request: Any, context: Any, sees: DomainVisibility) -> None:
        """Tells the caller how old the answer is. Raises `ServiceError` if the caller demanded a current one.

        `sees` tells which domains the caller may read.
        """
        rule = METHODS.get(method)
        if rule is None or not _is_read(request):
            return
        consistency = dict(context.invocation_metadata() or ()).get(DEMAND_METADATA)
        if consistency is not None:
            await self._check(method, request, rule.scope, sees, consistency)
        age = self._age(method, request, rule.scope, sees)
        if age is not None:
            known_ms, cause, domains = age
            metadata = [(AS_OF_METADATA, _format_time(known_ms)), (CAUSE_METADATA, cause.value)]
            known = self._replica.state.authority.records
            if visible := [domain for domain in domains if domain in known and sees(domain)]:
                metadata.append((DOMAINS_METADATA, _abbreviate(visible)))
            await context.send_initial_metadata(tuple(metadata))

    @contextlib.asynccontextmanager
    async def while_fresh(self, method: str) -> AsyncIterator[None]:
        """Ends a watch when its replica loses contact with the log, as silence would mislead. Raises `ServiceError`."""
        name = method.rpartition("/")[2]
        if not name.startswith("Watch") or method.startswith(OPEN_SERVICES):
            yield
            return
        try:
            async with self._freshness.unless_stale():
                yield
        except ReplicaStale as error:
            raise self._refusal() from error

    def _age(
        self, method: str, request: Any, scope: ScopeRule, sees: DomainVisibility
    ) -> tuple[int, Cause, list[str]] | None:
        """Returns the time up to which the requested domains are known here, in ms, why it is not now, and which of
        them are unreachable. Returns None if they are current.
        """
        freshness, replica = current_freshness(self._replica), self._replica
        if self._freshness.is_stale:
            return freshness.known_ms, Cause.LOG, []
        own_domain = replica.config.controller.domain
        # Responses about many domains give the age of each, if they have a field for it.
        if _has_as_of_time(method):
            domains = affected_domains(scope, request, replica.state, own_domain)
        else:
            domains = requested_domains(scope, request, replica.state, own_domain, sees)
        cut_off = freshness.cut_off(sorted(domains))
        if not cut_off:
            return None
        is_planned = all(freshness.is_between_syncs(domain) for domain in cut_off)
        return min(cut_off.values()), Cause.SCHEDULE if is_planned else Cause.LINK, sorted(cut_off)

    async def _check(
        self, method: str, request: Any, scope: ScopeRule, sees: DomainVisibility, consistency: str
    ) -> None:
        if consistency != CURRENT:
            raise ServiceError(
                grpc.StatusCode.INVALID_ARGUMENT,
                "READ_MODE_UNKNOWN",
                f"metadata {DEMAND_METADATA} may say {CURRENT!r}, and nothing else",
            )
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await self._freshness.confirm()
        except (LogError, TimeoutError) as error:
            raise self._refusal() from error
        self._check_domains(method, request, scope, sees)
        if _counts_nodes(method, request):
            await self._check_pending()

    async def _check_pending(self) -> None:
        """Waits until lists and counts include all changes of nodes. Refuses the read if this takes too long."""
        deadline_s = time.monotonic() + PENDING_TIMEOUT_S
        while pending := (await self._replica.nodes.caught_up()).pending:
            if time.monotonic() >= deadline_s:
                raise ServiceError(
                    grpc.StatusCode.UNAVAILABLE,
                    "NOT_CURRENT",
                    f"lists and counts do not include the newest changes yet; nodes that wait: {pending}",
                    {"next_step": "repeat in a moment, or accept stale reads"},
                )

    def _check_domains(
        self, method: str, request: Any, scope: ScopeRule, sees: DomainVisibility
    ) -> None:
        """Refuses the read if a requested domain, or one that governs it, may have changes that are not known here."""
        state, freshness = self._replica.state, current_freshness(self._replica)
        requested = requested_domains(
            scope, request, state, self._replica.config.controller.domain, sees
        )
        cut_off = sorted(freshness.cut_off(sorted(requested)))
        if cut_off:
            raise _not_current(
                "NOT_CURRENT",
                cut_off,
                f"the current state of {_abbreviate(cut_off)} is not known here: a link on the way is down; ask that "
                "domain's own controller, or accept stale reads",
            )
        above = sorted(freshness.cut_off(sorted(domains_above(method, request, requested, state))))
        if above:
            raise _not_current(
                "POLICIES_NOT_CURRENT",
                above,
                f"policies of {_abbreviate(above)} count in this answer, and may have changed: a link on the way is "
                "down; ask for fields that do not rest on them (read_mask, view), or accept stale reads",
            )

    def _refusal(self) -> ServiceError:
        replica = self._replica.config.controller.replica
        as_of = _format_time(current_freshness(self._replica).known_ms)
        return ServiceError(
            grpc.StatusCode.UNAVAILABLE,
            "NOT_CURRENT",
            f"replica {replica} cannot reach its log, and knows it up to {as_of}; ask the other addresses of this "
            "controller, or accept stale reads",
            {"as_of_time": as_of},
        )


def _not_current(reason: str, domains: list[str], message: str) -> ServiceError:
    return ServiceError(grpc.StatusCode.UNAVAILABLE, reason, message, {"domain": domains[0]})


def _abbreviate(domains: list[str]) -> str:
    more = len(domains) - MAX_DOMAINS_NAMED
    return ", ".join(domains[:MAX_DOMAINS_NAMED]) + (f" and {more} more" if more > 0 else "")


def _has_as_of_time(method: str) -> bool:
    """Tells whether a method's response has the field `as_of_time`."""
    descriptor = descriptor_pool.Default().FindMethodByName(method[1:].replace("/", "."))
    return "as_of_time" in descriptor.output_type.fields_by_name


def _format_time(time_ms: int) -> str:
    """Formats a time in ms as RFC 3339."""
    text = datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return text.replace("+00:00", "Z")


def _is_read(request: Any) -> bool:
    """Tells whether a request may be a read. Writes and uploads are made at the end of the log or not at all."""
    return isinstance(request, Message) and "request_id" not in request.DESCRIPTOR.fields_by_name


def requested_domains(
    scope: ScopeRule, request: Any, state: FederationState, own_domain: str, sees: DomainVisibility
) -> set[str]:
    """Returns the domains that a read covers. Empty if the answer is not about domains."""
    domains = affected_domains(scope, request, state, own_domain)
    if not domains and scope is ScopeRule.LISTED:
        domains = set(filter(sees, state.authority.records))
    if getattr(request, "include_subtree", False):
        domains = {below for domain in domains for below in state.authority.subtree_of(domain)}
    return domains


def domains_above(
    method: str, request: Any, requested: set[str], state: FederationState
) -> set[str]:
    """Returns the domains above the covered ones whose policies affect the answer."""
    if not _evaluates(method, request):
        return set()
    return {
        above for domain in requested for above in state.authority.path_of(domain) or ()
    } - requested


def _counts_nodes(method: str, request: Any) -> bool:
    """Tells whether a read of the present finds or counts nodes."""
    if asks_for_past(request):
        return False
    if getattr(request, "node_filter", ""):
        return True
    is_summary = not _has_domain_view(request) or request.view == domain_pb2.DOMAIN_VIEW_SUMMARY
    return is_summary and method.rpartition("/")[2] in COUNTING_METHODS


def _has_domain_view(request: Any) -> bool:
    view = request.DESCRIPTOR.fields_by_name.get("view")
    return view is not None and view.enum_type is domain_pb2.DomainView.DESCRIPTOR


def _evaluates(method: str, request: Any) -> bool:
    if method.rpartition("/")[2] not in EVALUATING_METHODS:
        return _names_evaluated_field(getattr(request, "node_filter", ""))
    if _has_domain_view(request):
        return bool(request.view == domain_pb2.DOMAIN_VIEW_SUMMARY)
    mask = getattr(request, "read_mask", None)
    if mask is None or not mask.paths:
        return True
    selectors = f"{getattr(request, 'filter', '')} {getattr(request, 'order_by', '')}"
    return any(map(_is_evaluated, mask.paths)) or _names_evaluated_field(selectors)


def _names_evaluated_field(text: str) -> bool:
    fields = (field_of(tuple(name.split("."))) for name in _NAMES.findall(text))
    return any(_is_evaluated(field.path) for field, _ in filter(None, fields))


def _is_evaluated(path: str) -> bool:
    return bool(EVALUATED_FIELDS & {path, path.partition(".")[0]}) or path.startswith(BACKLOG)
