"""DomainService: the domain tree, authority transfers, and per-domain node summaries.

A domain is created, deleted and transferred by its parent's master-of-record. The resulting events are written to the
domain's own control lane.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from controller.auth.caller import Caller
from controller.auth.scope import UNKNOWN_DOMAIN
from controller.features.domains.authority_claims import find_authority_claims
from controller.features.domains.governance import check_sync, write_domain
from controller.features.domains.lag_api import find_serving_controller, to_lag_message
from controller.features.domains.lag_history import Lag
from controller.features.domains.lag_recorder import LagRecorder
from controller.features.domains.node_counts import NodeCountRecorder, NodeCounts
from controller.features.domains.summaries import DomainSummaryBuilder
from controller.fleet.desired.effective import get_policies_on_path
from controller.fleet.provenance import describe_manual_deletion
from controller.fleet.state_view import StateView, committed_state, get_authority_table, timestamp
from controller.fleet.twin.connectivity import build_replay_message, controller_mode
from controller.fleet.twin.domain import (
    DOMAIN_ASPECTS,
    check_domain,
    compose_domain,
    compute_authority_etag,
    compute_domain_etag,
    is_known_domain,
    tree_sort_key,
)
from controller.fleet.twin.field_masks import apply_update_mask, split_update_mask
from controller.fleet.twin.fields import check_domain_spec, parse_resource_id
from controller.fleet.twin.freshness import Freshness
from controller.readmodel.domain_summaries import DomainSummaries, ScopeSums, cluster_state
from controller.replica.children import (
    build_awaiting_declaration,
    check_child_level,
    controller_id_conflict_reason,
    id_reserved_reason,
)
from controller.replica.lost_domains import lost_id_conflict_reason, require_known_domain_ids
from controller.replica.node_rules import NEW_ID_HINT, OPERATE, check_autonomy, check_etag, get_current_freshness
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.history import compute_past_freshness, parse_as_of_time_ms, read_past_domains
from controller.rpc.missed_writes import MissedWrites
from controller.rpc.paging import PAGING_FIELDS, paginate, paginate_in_slices
from controller.rpc.scopes import domain_filter, is_historical_request, retired_since
from controller.rpc.services import ServicePart
from controller.rpc.watches import Watch, to_watch_response
from controller.scheduling.sliced_scan import iter_in_slices
from controller.sync.bundle.pending_changes import PendingChanges
from controller.sync.peer_view import PeerView
from controller.sync.pending_grants import PendingGrants, require_no_lost_child
from federation.errors import AlreadyExists, InvalidField, InvalidWrite, NotFound, WrongState
from federation.events.aspects import AUTHORITY, DOMAIN_SPEC, EXISTENCE
from federation.events.identifiers import get_controller_id_for_domain
from federation.limits.values import check_id, check_text
from federation.rules.authority import has_or_awaits_controller
from federation.state.applied import AppliedCommit
from federation.state.name_collisions import find_domains_with_collision
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.transfers import (
    authority_key,
    plan_transfer,
    require_authority_record,
    require_transferable,
    unknown_target_error,
)
from souverix.index_lag import record_index_lag, track_index_lag
from souverix.internal.v1 import records_pb2
from souverix.v1 import authority_pb2, connectivity_pb2, domain_pb2, reads_pb2

#: Maximum depth of the domain tree. It allows for global, region, zone, cluster and tenant, plus spare levels. The
#: limit exists because authority terms and many paths grow with the depth.
MAX_DEPTH = 16


@dataclass(frozen=True, slots=True)
class DomainReader:
    """Builds the Domain messages for one response."""

    state_view: StateView
    freshness: Freshness
    summaries: DomainSummaries | None
    #: The latest sync lag measurements, by controller ID.
    lags: Mapping[str, Lag] = field(default_factory=dict)
    #: The baseline counts of drifting and absent nodes, by domain.
    baselines: Mapping[str, NodeCounts] = field(default_factory=dict)
    #: The results of `PendingChanges.count`, by `AirGap.domain`.
    changes: Mapping[str, connectivity_pb2.AirGap] = field(default_factory=dict)

    def read(self, domain: str) -> domain_pb2.Domain | None:
        """Returns a domain, or None if it is deleted, retired or unknown, or if none of its nodes match the filter."""
        if domain not in get_authority_table(self.state_view).records or not is_known_domain(self.state_view, domain):
            return None
        resource = compose_domain(self.state_view, domain, self.freshness)
        if self.summaries is not None:
            if self.summaries.is_filtered_out(domain):
                return None
            self.summaries.fill(resource)
        lag = self.lags.get(find_serving_controller(committed_state(self.state_view), domain))
        if lag is not None:
            resource.lag.CopyFrom(to_lag_message(lag))
        if (changes := self.changes.get(resource.air_gap.domain)) is not None:
            resource.air_gap.MergeFrom(changes)
        if self.summaries is not None and (progress := self.freshness.measure_replay(domain)):
            resource.replay.CopyFrom(build_replay_message(progress, self.freshness.now_ms))
        baseline = self.baselines.get(domain)
        if baseline is not None:
            counts = resource.usual_node_counts
            counts.drifting_node_count, counts.absent_node_count = baseline.drifting, baseline.absent or 0
        return resource

    def require_summaries(self, request_field: str) -> DomainSummaries:
        """Returns the node statistics that a request field needs. Raises `InvalidField` in the BASIC view."""
        if self.summaries is None:
            raise InvalidField(request_field, "requires the SUMMARY view")
        return self.summaries

    def read_retired(self, domain: str) -> domain_pb2.Domain | None:
        """Returns a retired domain, or None if the domain is not retired."""
        is_retired = domain in get_authority_table(self.state_view).retired
        return compose_domain(self.state_view, domain, self.freshness) if is_retired else None

    def derived_status(self, domain: str) -> tuple[object, ...]:
        """Returns the summaries and reachability of a domain, which change without any write to the domain."""
        node_summaries = self.summaries and (self.summaries.for_domain(domain), self.summaries.for_cluster(domain))
        air_gap = self.freshness.find_air_gap_or_uplink(domain)
        changes = air_gap and self.changes.get(air_gap.hop.domain)
        is_reachable = self.freshness.is_reachable(domain)
        is_on_schedule = not is_reachable and self.freshness.is_between_syncs(domain)
        return node_summaries, is_reachable, is_on_schedule, controller_mode(domain, self.freshness), air_gap, changes


class DomainView:
    """The watch view of domains. Items are identified by domain ID, and `read` returns a reader of the current state.

    Changes are reported only when `refresh` is called, which rate-limits updates for domains that change constantly.
    """

    def __init__(
        self,
        state: FederationState,
        request: Any,
        is_in_scope: Callable[[str], bool],
        read: Callable[[], Awaitable[DomainReader]],
    ) -> None:
        self._state = state
        self._request = request
        self._is_in_scope = is_in_scope
        self._read = read
        #: The derived status last sent for each domain. An empty tuple forces the domain to be sent again.
        self._last_sent: dict[str, tuple[object, ...]] = {}

    def items(self) -> list[str]:
        """Returns all domains in scope, including deleted ones, parents first."""
        domains = find_domains_in_scope(self._state, self._request, self._is_in_scope)
        self._last_sent = dict.fromkeys(domains, ())
        return domains

    def touched(self, applied: AppliedCommit) -> tuple[str, ...]:
        """Marks the domains that a commit changed for resending, including descendants that inherit the change."""
        for key in applied.keys:
            if key.aspect in DOMAIN_ASPECTS and key.subject == f"domains/{key.domain}":
                is_inherited = key.aspect in (AUTHORITY, DOMAIN_SPEC)
                subtree = self._state.authority.list_subtree(key.domain) if is_inherited else []
                for domain in subtree or [key.domain]:
                    if self._is_in_scope(domain):
                        self._last_sent[domain] = ()
        return ()

    async def refresh(self) -> list[str]:
        """Reads the current state, and returns the domains that have changed since they were last sent."""
        self._reader = await self._read()
        return [
            domain
            async for domain in iter_in_slices(list(self._last_sent))
            if self._reader.derived_status(domain) != self._last_sent[domain]
        ]

    def has_changed(self, item: str, missed: MissedWrites) -> bool:
        """Returns whether a domain's records changed."""
        return any(key.aspect in DOMAIN_ASPECTS for key in missed.find_subject_keys(item, f"domains/{item}"))

    def show(self, item: str) -> domain_pb2.Domain | None:
        """Returns a domain, or None if it is deleted."""
        self._last_sent[item] = self._reader.derived_status(item)
        return self._reader.read(item)


def find_domains_in_scope(state: FederationState, request: Any, is_in_scope: Callable[[str], bool]) -> list[str]:
    """Returns the domains in a request's scope, including deleted ones, parents first.

    Raises `InvalidWrite` or `NotFound` if the requested domain is invalid or unknown.
    """
    table = state.authority
    retired_only = getattr(request, "retired", False)
    retired_domains = list(table.retired) if retired_only else retired_since(state, request)
    if request.domain and request.domain not in retired_domains:
        check_domain(state, check_id(request.domain, "domain"))
    candidates = retired_domains if retired_only else [*table.records, *retired_domains]
    return sorted(filter(is_in_scope, candidates), key=lambda domain: tree_sort_key(state, domain))


def _build_scope_filter(replica: Replica, request: Any, caller: Caller) -> Callable[[str], bool]:
    """Returns a predicate for the domains in a request's scope.

    Without `include_subtree`, the scope is the requested domain and its direct children.
    """
    covers = domain_filter(replica, request, caller)
    if not request.domain or request.include_subtree:
        return covers

    def is_domain_or_child(domain: str) -> bool:
        record = replica.state.authority.get_record(domain)
        return covers(domain) or (record is not None and covers(record.parent))

    return is_domain_or_child


class DomainMethods(ServicePart):
    """Implements the core DomainService RPCs. `peers` returns the links to other controllers."""

    def __init__(
        self,
        replica: Replica,
        peers: Callable[[], Sequence[PeerView]],
        lags: LagRecorder,
        counts: NodeCountRecorder,
        pending_changes: PendingChanges | None = None,
        grants: PendingGrants | None = None,
    ) -> None:
        super().__init__(replica)
        self._pending_changes = pending_changes
        self._grants = grants
        self._peers = peers
        self._lags = lags
        self._counts = counts
        self._summary_builder = DomainSummaryBuilder(replica)

    async def get_domain(self, request: domain_pb2.GetDomainRequest, caller: Caller) -> domain_pb2.GetDomainResponse:
        """Returns a domain, even if it is retired. Raises `NotFound` if it is deleted or unknown."""
        domain = parse_resource_id(request.name, "domains")
        reader = await self.create_reader(request, [domain], caller)
        if (retired_domain := reader.read_retired(domain)) is not None:
            return domain_pb2.GetDomainResponse(domain=retired_domain)
        resource = reader.read(domain)
        if resource is None:
            raise NotFound(
                f"domain {domain} not found: it was deleted or is unknown to this controller; try the "
                "controller of its parent domain",
                domain=domain,
                **describe_manual_deletion(reader.state_view, domain, f"domains/{domain}"),
            )
        if reader.summaries is not None and not request.HasField("as_of_time"):
            nodes, policies = self._replica.nodes, get_policies_on_path(self._state, domain)
            scope = ScopeSums(nodes.columns, nodes.tree.subtree(domain), reader.freshness)
            resource.cluster_state.CopyFrom(cluster_state(scope, policies))
            resource.authority.claims.extend(await find_authority_claims(self._replica, domain, self._peers))
        return domain_pb2.GetDomainResponse(domain=resource)

    async def list_domains(
        self, request: domain_pb2.ListDomainsRequest, caller: Caller
    ) -> domain_pb2.ListDomainsResponse:
        """Returns a page of domains, by default parents before children. Raises `InvalidField`."""
        keys_by_domain = self._find_sort_keys(request, caller)
        if request.paths_only:
            return _list_paths(self._state, request, keys_by_domain.values())
        known_domains, next_offset = list(keys_by_domain), self._state.next_offset
        with track_index_lag() as lag:
            reader = await self.create_reader(request, known_domains, caller)
        record_index_lag(lag.pending_node_count)
        read_domain = reader.read_retired if request.retired else reader.read

        def get_if_matching(sort_key: str) -> domain_pb2.Domain | None:
            resource = read_domain(sort_key.rpartition("\0")[2])
            if resource is None or not set(request.tags) <= set(resource.spec.tags):
                return None
            return resource if not request.kinds or resource.spec.kind in request.kinds else None

        sort_keys = list(keys_by_domain.values())
        if request.drifting_first:
            fractions = reader.require_summaries("drifting_first").drifting_fractions(known_domains)
            sort_keys = sorted(f"{1 - fractions.get(domain, 0):.9f}\0{key}" for domain, key in keys_by_domain.items())
        member_domains = reader.summaries.cluster_domains.values() if reader.summaries else ()
        as_of = reader.freshness.find_oldest_as_of_time(set(known_domains).union(*member_domains))
        reply = await paginate_in_slices(request, sort_keys, get_if_matching, as_of_time=as_of)
        if reader.summaries is not None and not request.HasField("as_of_time"):
            reply.read_model.next_offset = next_offset
            reply.read_model.pending_node_count = lag.pending_node_count
        return reply

    def _find_sort_keys(self, request: domain_pb2.ListDomainsRequest, caller: Caller) -> Mapping[str, str]:
        """Returns the `tree_sort_key` of each domain that a list request covers, in ascending order."""
        state = self._state
        has_retired = request.retired or is_historical_request(request)
        if request.include_subtree and request.domain and not has_retired:
            check_domain(state, check_id(request.domain, "domain"))
            return self._replica.nodes.tree.sort_keys(request.domain)
        return {
            domain: tree_sort_key(state, domain)
            for domain in find_domains_in_scope(state, request, _build_scope_filter(self._replica, request, caller))
            if is_known_domain(state, domain) or domain in state.authority.retired
        }

    async def watch_domains(
        self, request: domain_pb2.WatchDomainsRequest, caller: Caller
    ) -> AsyncIterator[domain_pb2.WatchDomainsResponse]:
        """Yields all domains, then every change."""
        replica, state = self._replica, self._state
        is_in_scope, read_model = _build_scope_filter(replica, request, caller), reads_pb2.ReadModelFreshness()

        async def read() -> DomainReader:
            domains = list(filter(is_in_scope, state.authority.records))
            read_model.next_offset = state.next_offset
            with track_index_lag() as lag:
                reader = await self.create_reader(request, domains, caller)
            read_model.pending_node_count = lag.pending_node_count
            return reader

        view = DomainView(state, request, is_in_scope, read)
        await view.refresh()
        watch = Watch(replica, view, request, view.refresh)
        async for event in watch.events(request.resume_token):
            reply = to_watch_response(event, domain_pb2.WatchDomainsResponse)
            if reply.deleted:
                reply.deleted = f"domains/{event.item}"
            if request.view == domain_pb2.DOMAIN_VIEW_SUMMARY:
                reply.read_model.CopyFrom(read_model)
            yield reply

    async def create_domain(
        self, request: domain_pb2.CreateDomainRequest, caller: Caller
    ) -> domain_pb2.CreateDomainResponse:
        """Creates a domain. It has no controller of its own yet, so the writer becomes its master-of-record.

        Raises `InvalidField` if the kind is GLOBAL, or if the domain cannot have the requested controller.
        """
        domain = check_id(request.domain_id, "domain_id")
        spec = request.spec
        parent = check_id(spec.parent, "spec.parent")
        check_new_spec(spec)
        _require_own_controller(spec, has_controller=request.HasField("controller"))
        check_child_level(request.controller.level, "controller.level")
        check_sync(request.controller.sync, "controller.sync")

        def decide(context: WriteContext) -> None:
            check_domain(context.proposal, parent)
            require_unused_domain_id(context.proposal, domain, parent)
            require_no_lost_domain(self._replica, domain)
            require_no_lost_child(self._replica, self._grants, domain)
            check_depth_limit(self._state, parent)
            term = self._state.authority.get_term(parent)
            declare_domain(context.write, self._build_declaration(request), term, context.proposal.wall_ms)

        return await write_domain(self._replica, request, caller, domain, decide, parent)

    def _build_declaration(self, request: domain_pb2.CreateDomainRequest) -> DomainDeclaration:
        """Raises `InvalidWrite` or `AlreadyExists` if the domain is to have a controller that could never join."""
        domain, spec, own_controller = request.domain_id, request.spec, self._replica.config.controller.id
        parent = self._state.authority.records[spec.parent]
        if request.HasField("controller"):
            if not has_or_awaits_controller(parent):
                raise InvalidField("spec.parent", f"is {spec.parent}, which has no controller to sync with")
            controller = check_id(get_controller_id_for_domain(domain), "domain_id")
            if reason := controller_id_conflict_reason(self._state, domain, controller):
                raise AlreadyExists(reason, domain=domain, next_step=NEW_ID_HINT)
            return build_awaiting_declaration(domain, spec, request.controller, parent, own_controller)
        level = authority_pb2.AUTHORITY_LEVEL_LOCAL
        if spec.kind == domain_pb2.DOMAIN_KIND_REGION:
            level = authority_pb2.AUTHORITY_LEVEL_REGIONAL
        return DomainDeclaration(
            domain, spec, own_controller, level, autonomy=parent.autonomy, reason="created by a client"
        )

    async def update_domain(
        self, request: domain_pb2.UpdateDomainRequest, caller: Caller
    ) -> domain_pb2.UpdateDomainResponse:
        """Updates a domain's spec."""
        requested_domain = request.domain
        domain = parse_resource_id(requested_domain.name, "domains")
        check_domain(self._state, domain)
        mask = split_update_mask(request, requested_domain, "spec")["spec"]

        def decide(context: WriteContext) -> None:
            check_domain(context.proposal, domain)
            check_etag(requested_domain.etag, compute_domain_etag(context.proposal, domain), f"domains/{domain}")
            old_spec = DOMAIN_SPEC.read(context.proposal, domain, f"domains/{domain}")
            old_spec = old_spec or domain_pb2.DomainSpec()
            new_spec = domain_pb2.DomainSpec(parent=old_spec.parent)
            new_spec.MergeFrom(requested_domain.spec)
            spec = apply_update_mask(mask, old_spec, new_spec)
            if spec.parent != old_spec.parent:
                raise InvalidField(
                    "spec.parent",
                    f"of domain {domain} is {old_spec.parent} and cannot be changed; a domain cannot be moved",
                )
            spec.conflict_strategy = spec.conflict_strategy or old_spec.conflict_strategy
            check_domain_spec(spec)
            # An existing limit for a since-deleted child must not block other changes.
            limited_children = (limit.domain for limit in old_spec.child_limits)
            _check_child_limits(spec, {*self._state.authority.list_children(domain), *limited_children})
            record = self._state.authority.records.get(domain)
            _require_own_controller(spec, has_controller=record is not None and has_or_awaits_controller(record))
            context.write(domain, f"domains/{domain}", DOMAIN_SPEC, spec)

        return await write_domain(self._replica, request, caller, domain, decide)

    async def delete_domain(
        self, request: domain_pb2.DeleteDomainRequest, caller: Caller
    ) -> domain_pb2.DeleteDomainResponse:
        """Deletes an empty domain. Raises `WrongState` if the domain is the root, or has or awaits a controller."""
        domain = parse_resource_id(request.name, "domains")
        check_text(request.reason, "reason")
        record = self._state.authority.records.get(domain)
        if record is None:
            check_domain(self._state, domain)
        parent = record.parent if record is not None else ""
        if not parent:
            raise WrongState(f"cannot delete domain {domain}: it is the root domain", domain=domain)

        def decide(context: WriteContext) -> None:
            check_domain(context.proposal, domain)
            check_etag(request.etag, compute_domain_etag(context.proposal, domain), f"domains/{domain}")
            # A disconnected site can have nodes and writes that this controller does not know of, and so can
            # a site whose join it has missed.
            if has_or_awaits_controller(current := require_authority_record(self._state, domain)):
                cause = f"has its own controller, {current.controller}" if current.controller else "awaits a controller"
                raise WrongState(
                    f"cannot delete domain {domain}: it {cause}",
                    domain=domain,
                    next_step=f"to close the site permanently, run `souverixctl federation retire {domain}`",
                )
            now = timestamp(context.proposal.wall_ms)
            tombstone = records_pb2.Existence(exists=False, reason=request.reason, time=now)
            context.write(domain, f"domains/{domain}", EXISTENCE, tombstone)

        return await write_domain(self._replica, request, caller, domain, decide, parent)

    async def transfer_authority(
        self, request: domain_pb2.TransferAuthorityRequest, caller: Caller
    ) -> domain_pb2.TransferAuthorityResponse:
        """Starts, cancels or forces a transfer of authority over a domain.

        Raises `NotFound` if the target controller is unknown or not visible to the caller.
        """
        domain = check_id(request.domain, "domain")
        target = check_id(request.to_controller, "to_controller")
        check_text(request.reason, "reason")
        parent = require_transferable(self._state, domain).parent
        target_domain = self._state.keys.find_domain(target) or UNKNOWN_DOMAIN
        is_upstream = self._state.authority.is_within(domain, target_domain)
        if not is_upstream and not self._replica.authorizer.build_visibility_predicate(caller)(target_domain):
            raise unknown_target_error(target)

        def decide(context: WriteContext) -> None:
            check_etag(request.etag, compute_authority_etag(context.proposal, domain), f"domains/{domain}")
            check_autonomy(context, OPERATE, parent)
            own_controller = context.proposal.identity.controller
            record = plan_transfer(
                self._state, own_controller, domain, target, force=request.force, reason=request.reason
            )
            context.write(*authority_key(domain), record)

        return await write_domain(self._replica, request, caller, domain, decide, parent)

    async def create_reader(self, request: Any, domains: Sequence[str], caller: Caller) -> DomainReader:
        """Returns a reader for `domains` at the request's `as_of_time`, or at the current time if that is unset.

        Raises `InvalidField` if the request has a node filter without the SUMMARY view.
        """
        replica, is_visible = self._replica, self._replica.authorizer.build_visibility_predicate(caller)
        is_basic_view = request.view != domain_pb2.DOMAIN_VIEW_SUMMARY
        if is_basic_view and getattr(request, "node_filter", ""):
            raise InvalidField("node_filter", "requires the SUMMARY view")
        if is_historical_request(request):
            time_ms = parse_as_of_time_ms(request)
            state_view = await read_past_domains(replica, domains, time_ms)
            freshness = compute_past_freshness(replica, state_view, time_ms)
            historical_summaries = (
                None
                if is_basic_view
                else await self._summary_builder.build_historical(request, domains, is_visible, freshness)
            )
            return DomainReader(state_view, freshness, historical_summaries)
        if is_basic_view:
            return DomainReader(self._state, get_current_freshness(replica), None)
        summaries = await self._summary_builder.build_current(request, domains, is_visible)
        lags, baselines = self._lags.latest, self._counts.baselines
        changes = await self._count_changes(domains, summaries.freshness)
        return DomainReader(self._state, summaries.freshness, summaries, lags, baselines, changes)

    async def _count_changes(self, domains: Sequence[str], freshness: Freshness) -> dict[str, connectivity_pb2.AirGap]:
        """Counts the pending changes of the air gaps that `domains` show."""
        if self._pending_changes is None:
            return {}
        hops = {
            air_gap.hop
            async for domain in iter_in_slices(freshness.exclude_reachable(domains))
            if (air_gap := freshness.find_air_gap_or_uplink(domain)) is not None
        }
        return {hop.domain: await self._pending_changes.count(hop) for hop in hops}


def _list_paths(
    state: FederationState, request: domain_pb2.ListDomainsRequest, sort_keys: Iterable[str]
) -> domain_pb2.ListDomainsResponse:
    """Returns a page of domains without reading their records. Raises `InvalidField` if the request needs those."""
    for descriptor, _ in request.ListFields():
        if descriptor.name not in ("paths_only", "domain", "include_subtree", *PAGING_FIELDS):
            raise InvalidField(descriptor.name, "cannot be combined with paths_only")

    def to_message(sort_key: str) -> domain_pb2.Domain:
        domain = sort_key.rpartition("\0")[2]
        return domain_pb2.Domain(name=f"domains/{domain}", id=domain, path=state.authority.get_path(domain))

    reply: domain_pb2.ListDomainsResponse = paginate(request, sort_keys, to_message)
    return reply


def _require_own_controller(spec: domain_pb2.DomainSpec, *, has_controller: bool) -> None:
    """Raises `InvalidField` if the spec restricts data but the domain has no controller of its own.

    The data of such a domain is already stored outside the domain.
    """
    if spec.restricted_data and not has_controller:
        raise InvalidField(
            "spec.restricted_data",
            "requires the domain to have its own controller; set it on the ancestor domain whose "
            "controller serves this domain",
        )


def _check_child_limits(spec: domain_pb2.DomainSpec, children: Container[str]) -> None:
    """Raises `InvalidField` if a child limit refers to a domain that is not in `children`."""
    for index, limit in enumerate(spec.child_limits):
        if limit.domain and limit.domain not in children:
            raise InvalidField(
                f"spec.child_limits[{index}].domain",
                f"refers to {limit.domain}, which is not a direct child of this domain",
            )


def check_new_spec(spec: domain_pb2.DomainSpec) -> None:
    """Raises `InvalidWrite` if the spec is not valid for a new domain."""
    check_domain_spec(spec)
    _check_child_limits(spec, ())
    if spec.kind == domain_pb2.DOMAIN_KIND_GLOBAL:
        raise InvalidField("spec.kind", "can be GLOBAL only for the root domain")


def require_unused_domain_id(state_view: StateView, domain: str, parent: str) -> None:
    """Raises `AlreadyExists` unless the ID `domain` is available for a new child of `parent`."""
    subject = f"domains/{domain}"
    state = committed_state(state_view)
    is_taken = state.authority.get_record(domain) is not None or find_domains_with_collision(state, subject)
    if is_taken or state_view.siblings(authority_key(domain)):
        raise AlreadyExists(
            f"{subject} already exists or existed previously; domain IDs cannot be reused",
            subject=subject,
            next_step=NEW_ID_HINT,
        )
    if reserved_reason := id_reserved_reason(state, domain, parent):
        raise AlreadyExists(reserved_reason, subject=subject, next_step=NEW_ID_HINT)


def require_no_lost_domain(replica: Replica, domain: str) -> None:
    """Raises `InRecoveryMode` or `AlreadyExists` if a new domain could inherit a lost revocation or retirement."""
    require_known_domain_ids(replica)
    if reason := lost_id_conflict_reason(replica, domain):
        raise AlreadyExists(reason, subject=f"domains/{domain}", next_step=NEW_ID_HINT)


def check_depth_limit(state: FederationState, parent: str) -> None:
    """Raises `InvalidWrite` if `parent` is too deep for a child, and `NotFound` if its depth is unknown."""
    path = state.authority.get_path(parent)
    if path is None:
        raise NotFound(f"the ancestors of domain {parent} have not been synced to this controller yet", domain=parent)
    if len(path) >= MAX_DEPTH:
        raise InvalidWrite(
            f"cannot create a child of domain {parent}: it is already {len(path)} levels deep (limit {MAX_DEPTH})",
            field="spec.parent",
        )
