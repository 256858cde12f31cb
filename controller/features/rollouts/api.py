"""RolloutService: gets, lists and watches the status of rollouts."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from typing import Final

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.auth.scope import find_root_domain
from controller.features.rollouts.access import find_own_site, has_nodes, resolve_domain_rollout
from controller.features.rollouts.completion import confirm_completion, count_current_nodes
from controller.features.rollouts.counts import UNFINISHED, count_nodes
from controller.features.rollouts.rollout import owner_rollout_for_key, read_rollout
from controller.features.rollouts.status import build_rollout_status, parse_domain_rollout_name
from controller.fleet.revisions.history import HISTORY_COLLECTIONS
from controller.fleet.revisions.sites import find_site, list_connected_subtree
from controller.fleet.rollouts.domain_rollouts import (
    RECORD_COLLECTIONS,
    DomainRollout,
    domain_rollouts_in,
    parse_record_subject,
)
from controller.fleet.rollouts.exceptions import EXCEPTIONS
from controller.fleet.state_view import exists
from controller.fleet.twin.freshness import Freshness
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.paging import paginate
from controller.rpc.scopes import DomainScope, find_roots
from controller.rpc.services import ServicePart
from controller.rpc.watches import SharedInputs, Watch, to_watch_response
from federation.errors import NotFound
from federation.events.aspects import DOMAIN_SPEC
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1 import reads_pb2, rollout_pb2

#: Sort ranks for `active_first`. Running and new rollouts have rank 0.
_RANKS: Final = {
    rollout_pb2.ROLLOUT_STATE_PAUSED: 1,
    rollout_pb2.ROLLOUT_STATE_WAITING: 1,
    rollout_pb2.ROLLOUT_STATE_BLOCKED: 1,
    rollout_pb2.ROLLOUT_STATE_TAIL: 2,
    rollout_pb2.ROLLOUT_STATE_COMPLETED: 3,
    rollout_pb2.ROLLOUT_STATE_ABORTED: 3,
    rollout_pb2.ROLLOUT_STATE_EXPIRED: 3,
}


class RolloutMethods(ServicePart):
    """Implements the read methods of RolloutService on one replica."""

    async def get_rollout(
        self, request: rollout_pb2.GetRolloutRequest, caller: Caller
    ) -> rollout_pb2.GetRolloutResponse:
        """Returns a rollout, or one domain's share of it. Raises `InvalidField` or `NotFound`."""
        domain_rollout = await resolve_readable_rollout(self._replica, request, caller)
        if caller.requires_current and not find_own_site(self._replica, domain_rollout.owner):
            await self._replica.catch_up_with_master(domain_rollout.owner)
        status = await require_rollout_status(self._replica, domain_rollout)
        return rollout_pb2.GetRolloutResponse(rollout=status)

    async def list_rollouts(
        self, request: rollout_pb2.ListRolloutsRequest, caller: Caller
    ) -> rollout_pb2.ListRolloutsResponse:
        """Returns a page of rollouts. Raises `InvalidWrite` or `NotFound`."""
        state, freshness = self._state, get_current_freshness(self._replica)
        _default_to_own_site(self._replica, request, caller)
        scope = DomainScope(self._replica, request, caller)
        domain_rollouts = _owned_rollouts(state, scope.domains())
        if request.include_shares:
            domain_rollouts += _inherited_rollouts(state, scope.roots or ())
        statuses_by_sort_key, has_caught_up = {}, False
        for domain_rollout in domain_rollouts:
            status = _get_status_with_freshness(state, domain_rollout, freshness)
            if status is not None and _is_listed(state, domain_rollout, status):
                if status.complete and not has_caught_up:
                    await self._replica.nodes.catch_up()
                    has_caught_up = True
                confirm_completion(self._replica, domain_rollout, status)
                statuses_by_sort_key[_get_active_first_key(status) if request.active_first else status.name] = status
            await asyncio.sleep(0)
        reply: rollout_pb2.ListRolloutsResponse = paginate(
            request, sorted(statuses_by_sort_key), statuses_by_sort_key.get, total_size=len(statuses_by_sort_key)
        )
        return reply

    async def watch_rollouts(
        self, request: rollout_pb2.WatchRolloutsRequest, caller: Caller
    ) -> AsyncIterator[rollout_pb2.WatchRolloutsResponse]:
        """Yields all rollouts, and then every change."""
        replica = self._replica
        _default_to_own_site(replica, request, caller)
        scope = DomainScope(replica, request, caller, include_deleted=bool(request.resume_token))
        view = _RolloutWatchView(replica, scope, (scope.roots or ()) if request.include_shares else ())
        inputs = SharedInputs((*HISTORY_COLLECTIONS, "jobs", EXCEPTIONS), view.find_dependents)
        watch = Watch(replica, view, request, view.poll, shared_inputs=inputs)
        async for watch_event in watch.events(request.resume_token):
            reply = to_watch_response(watch_event, rollout_pb2.WatchRolloutsResponse)
            if reply.deleted and view.is_released(reply.deleted):
                reply.cause = reads_pb2.REMOVAL_CAUSE_RELEASED
            yield reply


async def resolve_readable_rollout(
    replica: Replica, request: rollout_pb2.GetRolloutRequest | rollout_pb2.ExplainRolloutRequest, caller: Caller
) -> DomainRollout:
    """Returns the domain rollout that a read request applies to. See `resolve_domain_rollout` for the errors."""
    return await resolve_domain_rollout(replica, request.name, Role.VIEWER, method_for_request(request), caller)


def _default_to_own_site(
    replica: Replica, request: rollout_pb2.ListRolloutsRequest | rollout_pb2.WatchRolloutsRequest, caller: Caller
) -> None:
    """Limits a request for all rollouts and shares to the air-gapped site that contains this controller, if any."""
    if request.include_shares and find_roots(replica, request, caller) is None:
        root = find_root_domain(replica.state, replica.config.controller.domain)
        if site := find_own_site(replica, root):
            request.domain, request.include_subtree = site, True


async def require_rollout_status(replica: Replica, domain_rollout: DomainRollout) -> rollout_pb2.Rollout:
    """Returns the rollout status of a policy or job, overall or for one domain. Raises `NotFound`."""
    name = domain_rollout.share_name
    if (status := _get_status_with_freshness(replica.state, domain_rollout, get_current_freshness(replica))) is None:
        raise NotFound(f"{name} not found on this controller", subject=name, domain=domain_rollout.domain)
    if status.complete and not domain_rollout.is_job:
        await replica.nodes.catch_up()
        confirm_completion(replica, domain_rollout, status)
        if status.waves and not replica.nodes.has_stale_rows():
            _recount(replica, domain_rollout, status)
    return status


def _recount(replica: Replica, domain_rollout: DomainRollout, status: rollout_pb2.Rollout) -> None:
    """Refreshes a completed rollout's node counts, because its record is not updated when nodes join or leave."""
    state = replica.state
    rollout = read_rollout(state, domain_rollout)
    if rollout is None or rollout.target != status.target_revision:
        return
    waves = count_current_nodes(replica, rollout, set(list_connected_subtree(state.authority, domain_rollout.domain)))
    # The rollout record can be replicated before the nodes' final steps. In that case, keep the recorded counts.
    if len(waves) == len(status.waves) and not count_nodes(waves, *UNFINISHED):
        for recorded_wave, counts in zip(status.waves, waves, strict=True):
            recorded_wave.CopyFrom(counts)


def _get_status_with_freshness(
    state: FederationState, domain_rollout: DomainRollout, freshness: Freshness
) -> rollout_pb2.Rollout | None:
    """Returns a rollout's status, including since when its domain has been unreachable, or None if not found."""
    if domain_rollout.domain not in state.authority.records:
        return None
    status = build_rollout_status(
        state, domain_rollout, is_unreachable=bool(freshness.unexpectedly_unreachable([domain_rollout.domain]))
    )
    lead = find_site(state.authority, domain_rollout.owner, domain_rollout.domain) or domain_rollout.owner
    if status is not None and (since_ms := freshness.unreachable_domains([lead, domain_rollout.domain])):
        status.unreachable_since_time.FromMilliseconds(min(since_ms.values()))
    return status


def _is_listed(state: FederationState, domain_rollout: DomainRollout, status: rollout_pb2.Rollout) -> bool:
    """Returns False for a share without nodes, and for a completed rollout of a deleted or unstaged policy."""
    # An unstaged policy counts no nodes.
    is_paused_edit = status.state == rollout_pb2.ROLLOUT_STATE_PAUSED and not status.HasField("strategy")
    if not (domain_rollout.is_owner or is_paused_edit or has_nodes(state, domain_rollout)):
        return False
    return not status.complete or (
        status.HasField("strategy") and exists(state, domain_rollout.owner, domain_rollout.subject)
    )


def _owned_rollouts(state: FederationState, domains: Iterable[str]) -> list[DomainRollout]:
    """Returns the top-level domain rollout of every policy and job declared in `domains`."""
    return [
        DomainRollout(domain, domain, subject)
        for domain in domains
        for collection in RECORD_COLLECTIONS
        for subject in state.iter_subjects(domain, collection)
    ]


def _inherited_rollouts(state: FederationState, domains: Iterable[str]) -> list[DomainRollout]:
    """Returns each domain's rollout for every policy and job of its ancestors."""
    return [share for domain in domains for share in domain_rollouts_in(state, domain) if not share.is_owner]


def _get_active_first_key(status: rollout_pb2.Rollout) -> str:
    """Returns the sort key for `active_first`. A rollout without a state time sorts as the newest."""
    age = 10**15 - status.state_time.ToMilliseconds() if status.HasField("state_time") else 0
    return f"{_RANKS.get(status.state, 0)} {age:016} {status.name}"


class _RolloutWatchView:
    """The rollouts that a watch observes, by name. See `controller.rpc.watches.WatchView`."""

    def __init__(self, replica: Replica, scope: DomainScope, share_domains: Sequence[str]) -> None:
        self._replica, self._state, self._scope = replica, replica.state, scope
        #: The domains whose shares are observed too.
        self._share_domains = share_domains
        self._known_shares: set[DomainRollout] = set()
        #: The last shown status of each rollout that a node's report can still complete.
        self._unconfirmed: dict[str, rollout_pb2.Rollout] = {}

    async def poll(self) -> list[str]:
        """Returns the rollouts whose state the nodes' reports have changed."""
        changed_items = []
        if self._unconfirmed:
            await self._replica.nodes.catch_up()
        for item, shown_status in list(self._unconfirmed.items()):
            if self.show(item) != shown_status:
                changed_items.append(item)
            await asyncio.sleep(0)
        return changed_items

    def items(self) -> list[str]:
        domain_rollouts = _owned_rollouts(self._state, self._scope.domains())
        domain_rollouts += _inherited_rollouts(self._state, self._share_domains)
        return sorted(
            domain_rollout.share_name
            for domain_rollout in domain_rollouts
            if domain_rollout.is_owner or self._is_known(domain_rollout)
        )

    def touched(self, applied: AppliedCommit) -> Iterator[str]:
        for key in applied.non_node_keys():
            domain_rollout = parse_record_subject(key.domain, key.subject)
            if domain_rollout is not None and domain_rollout.is_owner and self._scope.covers(domain_rollout.owner):
                yield domain_rollout.name
            elif domain_rollout is not None:
                yield from self._name_shares(domain_rollout)
        yield from self.find_dependents(applied.non_node_keys())

    def find_dependents(self, keys: list[Key]) -> Iterator[str]:
        """Yields the rollouts whose policy, job, approvals, pauses or exceptions are affected by any of `keys`."""
        state = self._state
        # Observe-only mode keeps the policies of a domain's ancestors and descendants from completing.
        for domain in {key.domain for key in keys if key.aspect == DOMAIN_SPEC}:
            owners = filter(self._scope.covers, state.authority.get_branch(domain))
            yield from (domain_rollout.name for domain_rollout in _owned_rollouts(state, owners))
        for domain_rollout in filter(None, map(owner_rollout_for_key, keys)):
            # A record from another domain can refer to any name.
            if self._scope.covers(domain_rollout.owner) and domain_rollout.owner in state.domains_of_subject.get(
                domain_rollout.subject, ()
            ):
                yield domain_rollout.name
            else:
                yield from self._name_shares(domain_rollout)

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        domain_rollout = parse_domain_rollout_name(item)
        path = self._state.authority.get_path(domain_rollout.domain) or ()
        domains = [domain_rollout.owner] if domain_rollout.is_owner else path
        return any(missed.includes(domain_rollout.key_in(domain)) for domain in domains)

    def show(self, item: str) -> rollout_pb2.Rollout | None:
        domain_rollout = parse_domain_rollout_name(item)
        self._unconfirmed.pop(item, None)
        if self._scope.hides(domain_rollout.domain):
            return None
        status = build_rollout_status(self._state, domain_rollout)
        if status is None or not _is_listed(self._state, domain_rollout, status):
            return None
        confirm_completion(self._replica, domain_rollout, status)
        if status.complete and status.state in (rollout_pb2.ROLLOUT_STATE_TAIL, rollout_pb2.ROLLOUT_STATE_BLOCKED):
            self._unconfirmed[item] = status
        return status

    def is_released(self, item: str) -> bool:
        """Returns whether a rollout that is no longer listed has released its change to all nodes."""
        run = parse_domain_rollout_name(item)
        status = None if self._scope.hides(run.domain) else build_rollout_status(self._state, run)
        return status is not None and status.complete

    def _name_shares(self, domain_rollout: DomainRollout) -> Iterator[str]:
        """Yields the names of a rollout's observed shares in the subtree of `domain_rollout.domain`."""
        is_within = self._state.authority.is_within
        for domain in self._share_domains:
            share = domain_rollout._replace(domain=domain)
            is_on_path = is_within(domain, domain_rollout.domain) and is_within(domain, share.owner)
            if is_on_path and not share.is_owner and self._is_known(share):
                yield share.share_name

    def _is_known(self, share: DomainRollout) -> bool:
        """Returns whether the share has nodes, or had some during this watch. Other names must stay hidden."""
        if has_nodes(self._state, share):
            self._known_shares.add(share)
        return share in self._known_shares
