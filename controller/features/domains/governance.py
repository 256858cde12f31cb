"""The DomainService RPCs with which a parent changes a child's autonomy and sync strategy, or retires the child."""

import time
from collections.abc import Callable
from typing import Any

from controller.auth.caller import Caller
from controller.fleet.connectivity.schedule import MAX_INTERVAL_S
from controller.fleet.state_view import StateView, summarize_names, timestamp
from controller.fleet.twin.domain import (
    compose_domain,
    compute_authority_etag,
    compute_domain_etag,
    is_known_domain,
    nodes_in,
)
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.hops import hops_between
from controller.replica.node_rules import OPERATE, check_autonomy, check_etag, get_current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import write, write_as_parent
from federation.errors import InvalidField, InvalidWrite, NotFound, WrongState
from federation.limits.values import check_id, check_text
from federation.rules.authority import has_or_awaits_controller
from federation.writes.domains import retire_domain
from federation.writes.transfers import authority_key, require_authority_record
from souverix.v1 import authority_pb2, domain_pb2

#: Minimum `SyncStrategy.frequency`, in seconds. This is the timer resolution of sync links.
MIN_FREQUENCY_S = 0.1

#: Maximum number of domains listed in an error message.
MAX_DOMAINS_LISTED = 5


class DomainGovernance(ServicePart):
    """Implements ChangeAuthority and RetireDomain."""

    async def change_authority(
        self, request: domain_pb2.ChangeAuthorityRequest, caller: Caller
    ) -> domain_pb2.ChangeAuthorityResponse:
        """Changes the autonomy or sync strategy in a domain's authority record, without starting a new term.

        Raises `InvalidWrite` for an invalid request, `NotFound` for an unknown domain, and `WrongState` if the domain
        is the root, or neither has nor awaits a controller.
        """
        domain = check_id(request.domain, "domain")
        check_text(request.reason, "reason")
        if not (request.HasField("autonomy") or request.HasField("sync")):
            raise InvalidWrite("autonomy or sync is required", field="autonomy")
        check_sync(request.sync)
        current_record = require_authority_record(self._state, domain)
        if not (current_record.parent and has_or_awaits_controller(current_record)):
            problem = "has no controller of its own" if current_record.parent else "is the root"
            raise WrongState(
                f"domain {domain} {problem}, so autonomy and sync settings do not apply to it", domain=domain
            )

        def decide(context: WriteContext) -> None:
            check_etag(request.etag, compute_authority_etag(context.proposal, domain), f"domains/{domain}")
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
        reply = await write_domain(self._replica, request, caller, domain, decide, current_record.parent)
        return reply

    async def retire_domain(
        self, request: domain_pb2.RetireDomainRequest, caller: Caller
    ) -> domain_pb2.RetireDomainResponse:
        """Retires a domain, even if it is already deleted. Raises `InvalidField`, `NotFound` or `WrongState`."""
        domain, table = parse_resource_id(request.name, "domains"), self._state.authority
        check_text(request.reason, "reason")
        if not request.reason:
            raise InvalidField("reason", "is required; it is shown to the retired site if the site reconnects")
        record = table.get_record(domain)
        if record is None:
            raise NotFound(f"domain {domain} not found on this controller", domain=domain)
        if not record.parent:
            raise WrongState(f"cannot retire domain {domain}: it is the root domain", domain=domain)

        def decide(context: WriteContext) -> None:
            if domain in table.retired:
                return
            check_etag(request.etag, compute_domain_etag(context.proposal, domain), f"domains/{domain}")
            check_autonomy(context, OPERATE)
            descendants = [
                domain_id for domain_id in table.list_subtree(domain)[1:] if is_known_domain(self._state, domain_id)
            ]
            if descendants and not request.include_subtree:
                raise WrongState(
                    f"cannot retire domain {domain} because it has subdomains: "
                    f"{summarize_names(descendants, MAX_DOMAINS_LISTED)}",
                    domain=domain,
                    next_step="move out any nodes that you want to keep, then add --subtree to retire "
                    "the subdomains too",
                )
            if not request.force:
                _check_unused(self._replica, domain)
            write_retirement(context, domain, request.reason)

        # The parent of a retired domain may be retired itself.
        parent = next(
            domain_id
            for domain_id in reversed(table.get_path(record.parent) or (record.parent,))
            if domain_id not in table.retired
        )
        reply: domain_pb2.RetireDomainResponse
        reply = await write_domain(self._replica, request, caller, domain, decide, parent)
        return reply


def write_retirement(context: WriteContext, domain: str, reason: str) -> None:
    """Adds the retirement of a domain to a client's write."""
    retirement = authority_pb2.Retirement(
        domain=domain, reason=reason, time=timestamp(context.proposal.wall_ms), principal=context.principal
    )
    retire_domain(context.write, context.proposal.state, retirement)


def _check_unused(replica: Replica, domain: str) -> None:
    """Raises `WrongState` if a domain or a descendant is known to be in use. A disconnected site counts as unused."""
    state, freshness = replica.state, get_current_freshness(replica)
    table, live_view = state.authority, replica.live_view(time.monotonic())
    domains_to_check = [domain]
    for candidate in domains_to_check:
        controller, problem = table.records[candidate].controller, ""
        if not controller:
            domains_to_check.extend(table.list_children(candidate))
            problem = f"{candidate} still has nodes" if any(nodes_in(state, candidate)) else ""
        elif freshness.schedules(candidate):
            problem = f"{controller} is still syncing on schedule"
        elif len(hops_between(table, freshness.own_domain, candidate)) == 1:
            is_connected = live_view is not None and live_view.reach.link_up(controller)
            problem = f"{controller} is connected" if is_connected else ""
        elif freshness.is_reachable(candidate):
            problem = f"{controller} is connected"
        if problem:
            raise WrongState(
                f"domain {domain} is in use: {problem}",
                domain=domain,
                next_step="move its nodes or stop its controller first, or run `souverixctl "
                "federation retire --force` to retire it anyway",
            )


async def write_domain(
    replica: Replica,
    request: Any,
    caller: Caller,
    domain: str,
    decide: Callable[[WriteContext], None],
    parent: str = "",
) -> Any:
    """Commits a change to a domain and returns the RPC response. Propagates errors from `write`.

    Args:
        replica: The replica that received the request.
        request: The RPC request.
        caller: The authenticated caller.
        domain: The domain to change.
        decide: A callback that validates the change and adds it to the proposal.
        parent: If set, this domain's master-of-record performs the write instead of the changed domain's.
    """

    def fill_reply(state_view: StateView, reply: Any) -> None:
        if "domain" in reply.DESCRIPTOR.fields_by_name:
            reply.domain.CopyFrom(compose_domain(state_view, domain, get_current_freshness(replica)))

    write_function, governing_domain = (write_as_parent, parent) if parent else (write, domain)
    resource = f"domains/{domain}"
    reply = await write_function(replica, request, caller, governing_domain, resource, decide, fill_reply)
    if reply.receipt.domain:
        reply.receipt.domain = domain
    return reply


def check_sync(sync: authority_pb2.SyncStrategy, field: str = "sync") -> None:
    """Raises `InvalidField` if the frequency is out of range. `field` is the path of `sync` in the request."""
    frequency_s = sync.frequency.ToNanoseconds() / 1e9
    if sync.HasField("frequency") and not MIN_FREQUENCY_S <= frequency_s <= MAX_INTERVAL_S:
        raise InvalidField(f"{field}.frequency", f"must be between {MIN_FREQUENCY_S} seconds and 30 days")
