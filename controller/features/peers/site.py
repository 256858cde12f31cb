"""Describes a controller's position in the domain tree, for users who may have access to only some domains."""

from collections.abc import Sequence

from controller.fleet.state_view import set_time
from controller.fleet.twin.domain import is_known_domain
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.sync.autonomy import is_autonomy_restricted
from federation.rules.authority import AutonomyPermission
from souverix.v1 import controller_pb2


def describe_site(replica: Replica, visible_roots: Sequence[str]) -> controller_pb2.GetSiteResponse:
    """Returns the caller's default domain and topmost visible domains. If the parent is unreachable, also reports this
    controller's autonomy permissions. `visible_roots` is the result of `Authorizer.list_visible_roots`.
    """
    authority, own_domain = replica.state.authority, replica.config.controller.domain
    top_domains = [domain for domain in visible_roots if is_known_domain(replica.state, domain)]
    is_own_visible = any(authority.is_within(own_domain, root) for root in visible_roots)
    fallback_domain = min(top_domains, key=lambda domain: not authority.is_within(domain, own_domain), default="")
    site = controller_pb2.GetSiteResponse(
        domain=own_domain,
        visible_domains=top_domains,
        home_domain=own_domain if is_own_visible else fallback_domain,
        recovery_mode=replica.recovery.is_recovery_mode,
    )
    record = authority.records.get(own_domain)
    if record is None or not record.parent:
        return site
    site.parent, freshness = record.parent, get_current_freshness(replica)
    if (since_ms := freshness.unreachable_since_ms(record.parent)) is not None:
        set_time(site.unreachable_since_time, since_ms)
        site.between_syncs = freshness.is_between_syncs(record.parent)
        if (next_sync_ms := freshness.next_sync_ms(record.parent)) is not None:
            set_time(site.next_sync_time, next_sync_ms)
        site.autonomy.CopyFrom(record.autonomy)
        if not is_autonomy_restricted(replica):
            for permission in AutonomyPermission:
                setattr(site.autonomy, permission.value, True)
    return site
