"""Builds the `Domain` API resource. Aggregates over a domain's nodes are computed in `controller/readmodel`."""

from collections.abc import Iterable, Iterator

from controller.fleet.domain_rules import (
    effective_drift_correction,
    find_approval_domain,
    find_domain_requiring_hardware_keys,
    get_effective_quarantine_rules,
)
from controller.fleet.node_flags import IS_HOME, may_have_flags
from controller.fleet.provenance import read_apply_status
from controller.fleet.skew.builds import read_build
from controller.fleet.state_view import (
    StateView,
    committed_state,
    compute_resource_etag,
    find_conflicted_aspects,
    get_authority_table,
    get_effective_time,
    get_siblings_by_key,
    is_retired,
    is_unconfirmed,
    set_time,
)
from controller.fleet.twin.connectivity import build_air_gap_message, controller_mode
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.node import LocatedNode, find_node
from federation.errors import NotFound
from federation.events.aspects import AUTHORITY, DOMAIN_SPEC, EXISTENCE, GENESIS
from federation.events.identifiers import Key
from federation.events.merge import compute_etag
from federation.rules.authority import has_or_awaits_controller
from federation.state.retirement import retirement_key
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.writes.domains import effective_conflict_strategy
from federation.writes.transfers import authority_key
from souverix.v1 import authority_pb2, domain_pb2

#: A domain's aspects. The etag covers only the aspects that clients write.
ETAG_ASPECTS = (DOMAIN_SPEC, EXISTENCE)
DOMAIN_ASPECTS = (*ETAG_ASPECTS, AUTHORITY)


def compute_domain_etag(state_view: StateView, domain: str) -> str:
    """Returns a domain's etag, which changes whenever its spec or existence is written."""
    return compute_resource_etag(state_view, get_siblings_by_key(state_view, domain, f"domains/{domain}", ETAG_ASPECTS))


def compute_authority_etag(state_view: StateView, domain: str) -> str:
    """Returns an etag that changes with every authority record of a domain. The root's initial record is its
    genesis.
    """
    keys: list[Key] = [authority_key(domain), Key(domain, f"domains/{domain}", GENESIS)]
    for key in keys:
        winner = state_view.winner(key)
        if winner is not None:
            return compute_etag(state_view.siblings(key), winner)
    return ""


def is_known_domain(state_view: StateView, domain: str) -> bool:
    """Returns whether a domain is known to this controller and is neither deleted nor retired.

    A domain with no existence event is assumed to exist. The root never has that event, and for other domains it may
    not have arrived yet.
    """
    if domain not in committed_state(state_view).authority.records:
        key = Key(domain, f"domains/{domain}", AUTHORITY)
        if state_view.winner(key) is None or is_retired(state_view, domain):
            return False
    existence = EXISTENCE.read(state_view, domain, f"domains/{domain}")
    return existence is None or existence.exists


def tree_sort_key(state: FederationState, domain: str) -> str:
    """Returns a sort key that puts parents before their children."""
    return "\0".join(state.authority.get_path(domain) or (domain,))


def check_domain(state_view: StateView, domain: str) -> None:
    """Raises `NotFound` if the domain is deleted, retired or unknown to this controller."""
    if is_retired(state_view, domain):
        raise NotFound(
            f"domain {domain} is retired; only its audit log and historical state can be read", domain=domain
        )
    if not is_known_domain(state_view, domain):
        raise NotFound(
            f"domain {domain} not found; it was deleted or is unknown to this controller. Try the "
            "parent domain's controller",
            domain=domain,
        )


def nodes_in(state_view: StateView, domain: str, subjects: Iterable[str] | None = None) -> Iterator[LocatedNode]:
    """Yields the nodes directly in a domain, excluding subdomains, in no particular order.

    If `subjects` is given, only those nodes are considered. When reading committed state, evicted nodes are loaded
    without being cached.
    """
    state = committed_state(state_view)
    reader: StateView = StateScan(state) if state_view is state else state_view
    for subject in state.iter_subjects(domain, "nodes") if subjects is None else subjects:
        if not may_have_flags(state, domain, subject, IS_HOME):
            continue
        located_node = find_node(reader, subject, within=domain)
        if located_node is not None and located_node.placement.domain == domain:
            yield located_node


def get_live_subtree(state_view: StateView, domain: str) -> list[str]:
    """Returns the domains in a subtree that have not been deleted, parents first."""
    return [
        descendant
        for descendant in committed_state(state_view).authority.list_subtree(domain)
        if is_known_domain(state_view, descendant)
    ]


def compose_domain(state_view: StateView, domain: str, freshness: Freshness) -> domain_pb2.Domain:
    """Builds a `Domain` resource without its node aggregates."""
    table, subject = get_authority_table(state_view), f"domains/{domain}"
    record = authority_key(domain).read(state_view) or table.get_record(domain)
    resource = domain_pb2.Domain(
        name=subject,
        id=domain,
        etag=compute_domain_etag(state_view, domain),
        parent=record.parent if record is not None else "",
        path=table.get_path(domain),
        conflicted_aspects=find_conflicted_aspects(
            state_view, get_siblings_by_key(state_view, domain, subject, DOMAIN_ASPECTS)
        ),
        as_of_time=freshness.as_of(domain),
        effective_drift_correction=effective_drift_correction(state_view, domain),
        effective_quarantine=get_effective_quarantine_rules(state_view, domain),
        hardware_keys_domain=find_domain_requiring_hardware_keys(state_view, domain),
        approval_domain=find_approval_domain(state_view, domain),
        controller_build=read_build(state_view, domain),
        apply_status=read_apply_status(state_view, Key(domain, subject, DOMAIN_SPEC)),
    )
    if record is not None:
        resource.authority.record.CopyFrom(record)
        resource.authority.term_path.extend(table.get_term(domain))
        resource.authority.etag = compute_authority_etag(state_view, domain)
        if record.parent and has_or_awaits_controller(record):
            settings = authority_pb2.ControllerSettings(level=record.level, autonomy=record.autonomy, sync=record.sync)
            resource.controller.CopyFrom(settings)
    retirements = (retirement_key(ancestor).read(state_view) for ancestor in resource.path)
    if (retirement := next(filter(None, retirements), None)) is not None:
        resource.retirement.CopyFrom(retirement)
    else:
        _fill_link(resource, freshness)
        if air_gap := freshness.find_air_gap_or_uplink(domain):
            resource.air_gap.CopyFrom(build_air_gap_message(air_gap, table))
    spec_key = Key(domain, subject, DOMAIN_SPEC)
    spec = state_view.winner(spec_key)
    if spec is not None:
        resource.spec.CopyFrom(spec.body())
        resource.effective_conflict_strategy = effective_conflict_strategy(resource.spec)
        resource.update_time.CopyFrom(get_effective_time(state_view, spec_key, spec))
        resource.unconfirmed = is_unconfirmed(state_view, domain, spec)
    existence = EXISTENCE.read(state_view, domain, subject)
    if existence is not None and existence.HasField("time"):
        resource.create_time.CopyFrom(existence.time)
    return resource


def _fill_link(resource: domain_pb2.Domain, freshness: Freshness) -> None:
    resource.controller_mode = controller_mode(resource.id, freshness)
    resource.controller_revoked = freshness.is_controller_revoked(resource.id)
    unreachable_since_ms = freshness.unreachable_since_ms(resource.id)
    if unreachable_since_ms is not None:
        set_time(resource.unreachable_since_time, unreachable_since_ms)
        resource.on_schedule = freshness.is_between_syncs(resource.id)
    if (next_sync_ms := freshness.next_sync_ms(resource.id)) is not None:
        set_time(resource.next_sync_time, next_sync_ms)
