"""The calls of DomainService by which a parent governs a child: it changes its autonomy and its sync, or retires it."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from controller.auth.caller import Caller
from controller.fleet.connectivity.schedule import MAX_INTERVAL_S
from controller.fleet.facts import Facts, summarize_names, timestamp
from controller.fleet.twin.domain import (
    authority_etag,
    compose_domain,
    domain_etag,
    is_known_domain,
    nodes_in,
)
from controller.fleet.twin.fields import check_id, check_text, parse_resource_id
from controller.fleet.twin.hops import hops_between
from controller.replica.node_rules import OPERATE, check_autonomy, check_etag, current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import write, write_as_parent
from federation.errors import InvalidField, InvalidWrite, NotFound, WrongState
from federation.writes.domains import retire_domain
from federation.writes.transfers import authority_key, require_authority_record
from souverix.v1 import authority_pb2, domain_pb2

#: Shortest `SyncStrategy.frequency` in seconds. Links keep no finer time.
MIN_FREQUENCY_S = 0.1

#: How many domains a refusal names.
MAX_DOMAINS_NAMED = 5


class Governance(ServicePart):
    """The calls of one replica."""

    async def change_authority(
        self, request: domain_pb2.ChangeAuthorityRequest, caller: Caller
    ) -> domain_pb2.ChangeAuthorityResponse:
        """Changes the autonomy or the sync strategy in a domain's record. Its term stays.

        Raises `InvalidWrite`, `NotFound`, and `WrongState` for a domain whose controller has no parent.
        """
        domain = check_id(request.domain, "domain")
        check_text(request.reason, "reason")
        if not (request.HasField("autonomy") or request.HasField("sync")):
            raise InvalidWrite("autonomy or sync is required", field="autonomy")
        check_sync(request.sync)
        present = require_authority_record(self._state, domain)
        if not (present.parent and present.controller):
            why = "has no controller of its own" if present.parent else "is the root"
            raise WrongState(
                f"domain {domain} {why}, so it neither syncs with a parent nor is cut off from one",
                domain=domain,
            )

        def decide(context: WriteContext) -> None:
            check_etag(request.etag, authority_etag(context.proposal, domain), f"domains/{domain}")
            check_autonomy(context, OPERATE)
            record = authority_pb2.AuthorityRecord()
            record.CopyFrom(require_authority_record(self._state, domain))
            record.reason = request.reason or record.reason
            if request.HasField("autonomy"):
                record.autonomy.CopyFrom(request.autonomy)
            if request.HasField("sync"):
                record.sync.CopyFrom(request.sync)
                record.sync.overrides_settings = True
            context.write(*authority_key(domain), record)

        reply: domain_pb2.ChangeAuthorityResponse
        reply = await write_domain(self._replica, request, caller, domain, decide, present.parent)
        return reply

    async def retire_domain(
        self, request: domain_pb2.RetireDomainRequest, caller: Caller
    ) -> domain_pb2.RetireDomainResponse:
        """Retires a domain, also a deleted one. Raises `InvalidField`, `NotFound` and `WrongState`."""
        domain, table = parse_resource_id(request.name, "domains"), self._state.authority
        check_text(request.reason, "reason")
        if not request.reason:
            raise InvalidField("reason", "is required: the site is told it, if it comes back")
        record = table.record_of(domain)
        if record is None:
            raise NotFound(f"domain {domain} is not known here", domain=domain)
        if not record.parent:
            raise WrongState(f"domain {domain} is the root; it cannot be retired", domain=domain)

        def decide(context: WriteContext) -> None:
            if domain in table.retired:
                return
            check_etag(request.etag, domain_etag(context.proposal, domain), f"domains/{domain}")
            check_autonomy(context, OPERATE)
            below = [d for d in table.subtree_of(domain)[1:] if is_known_domain(self._state, d)]
            if below and not request.include_subtree:
                raise WrongState(
                    f"domain {domain} has domains below it: {summarize_names(below, MAX_DOMAINS_NAMED)}",
                    domain=domain,
                    next_step="move what is to stay, and add --subtree to retire the rest with it",
                )
            if not request.force:
                check_unused(self._replica, domain)
            draft_retirement(context, domain, request.reason)

        # The parent of a retired domain may be retired itself.
        parent = next(
            d
            for d in reversed(table.path_of(record.parent) or (record.parent,))
            if d not in table.retired
        )
        reply: domain_pb2.RetireDomainResponse
        reply = await write_domain(self._replica, request, caller, domain, decide, parent)
        return reply


def draft_retirement(context: WriteContext, domain: str, reason: str) -> None:
    """Drafts the retirement of a domain by a client."""
    retirement = authority_pb2.Retirement(
        domain=domain,
        reason=reason,
        time=timestamp(context.proposal.wall_ms),
        principal=context.principal,
    )
    retire_domain(context.write, context.proposal.state, retirement)


def check_unused(replica: Replica, domain: str) -> None:
    """Raises `WrongState` if a domain is known to be in use, or one below it. A site that is cut off is not."""
    state, freshness = replica.state, current_freshness(replica)
    table, live_view = state.authority, replica.live_view(time.monotonic())
    unchecked = [domain]
    for each in unchecked:
        controller, problem = table.records[each].controller, ""
        if not controller:
            unchecked.extend(table.children_of(each))
            problem = f"nodes live in {each}" if any(nodes_in(state, each)) else ""
        elif freshness.schedules(each):
            problem = f"{controller} syncs at intervals, and is on time"
        elif len(hops_between(table, freshness.own_domain, each)) == 1:
            is_linked = live_view is not None and live_view.reach.link_up(controller)
            problem = f"{controller} is linked" if is_linked else ""
        elif freshness.reachable(each):
            problem = f"{controller} is linked"
        if problem:
            raise WrongState(
                f"domain {domain} is in use: {problem}",
                domain=domain,
                next_step="move its nodes or stop its controller first; `souverixctl federation retire --force` "
                "retires it as it is",
            )


async def write_domain(
    replica: Replica,
    request: Any,
    caller: Caller,
    domain: str,
    decide: Callable[[WriteContext], None],
    parent: str = "",
) -> Any:
    """Makes a write of a domain, at its own master-of-record or at that of `parent`. Raises what `write` raises."""

    def show(facts: Facts, reply: Any) -> None:
        if "domain" in reply.DESCRIPTOR.fields_by_name:
            reply.domain.CopyFrom(compose_domain(facts, domain, current_freshness(replica)))

    write_function, governing = (write_as_parent, parent) if parent else (write, domain)
    resource = f"domains/{domain}"
    reply = await write_function(replica, request, caller, governing, resource, decide, show)
    if reply.receipt.domain:
        reply.receipt.domain = domain
    return reply


def check_sync(sync: authority_pb2.SyncStrategy) -> None:
    """Raises `InvalidField` if the frequency is out of range."""
    frequency_s = sync.frequency.ToNanoseconds() / 1e9
    if sync.HasField("frequency") and not MIN_FREQUENCY_S <= frequency_s <= MAX_INTERVAL_S:
        raise InvalidField("sync.frequency", f"must be from {MIN_FREQUENCY_S} seconds to 30 days")
