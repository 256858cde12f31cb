"""A controller's place in the federation, for people who may see only some of its domains."""

from __future__ import annotations

from controller.auth.authorizer import DomainVisibility
from controller.fleet.facts import set_time
from controller.fleet.twin.domain import is_known_domain
from controller.replica.node_rules import current_freshness
from controller.replica.replica import Replica
from controller.sync.autonomy import is_autonomy_restricted
from federation.rules.authority import AutonomyPermission
from souverix.v1 import controller_pb2


def site_of(replica: Replica, sees: DomainVisibility) -> controller_pb2.GetSiteResponse:
    """Returns where a caller begins, and what the controller may decide if it is cut off."""
    table, own = replica.state.authority, replica.config.controller.domain
    seen = {each for each in table.records if sees(each)}
    tops = sorted(
        each
        for each in seen
        if table.records[each].parent not in seen and is_known_domain(replica.state, each)
    )
    nearest = min(tops, key=lambda each: not table.is_within(each, own), default="")
    site = controller_pb2.GetSiteResponse(
        domain=own,
        visible_domains=tops,
        home_domain=own if own in seen else nearest,
        recovery_mode=replica.is_recovering,
    )
    record = table.records.get(own)
    if record is None or not record.parent:
        return site
    site.parent, freshness = record.parent, current_freshness(replica)
    if (since_ms := freshness.unreachable_since_ms(record.parent)) is not None:
        set_time(site.unreachable_since_time, since_ms)
        site.between_syncs = freshness.is_between_syncs(record.parent)
        site.autonomy.CopyFrom(record.autonomy)
        if not is_autonomy_restricted(replica):
            for permission in AutonomyPermission:
                setattr(site.autonomy, permission.value, True)
    return site
