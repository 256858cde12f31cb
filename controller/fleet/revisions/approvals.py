"""Determines which domains require approval of changes, and since when.

A requirement is not retroactive: revisions that were stable before it was enabled stay in effect. Otherwise, enabling
it would withdraw every policy from the domain's nodes.
"""

from __future__ import annotations

from controller.fleet.domain_rules import find_domains_requiring_approval, path_to
from controller.fleet.state_view import StateView, get_authority_table
from federation.events.aspects import APPROVAL_REQUIREMENT
from federation.events.identifiers import Key


def related_domains(state_view: StateView, domain: str) -> list[str]:
    """Returns a domain with its ancestors and descendants, parents first."""
    return [
        *path_to(state_view, domain)[:-1],
        *get_authority_table(state_view).list_subtree(domain),
    ]


def approval_domains(state_view: StateView, owner: str) -> list[str]:
    """Returns the domains whose approval requirement covers some of the nodes in the subtree of `owner`."""
    return find_domains_requiring_approval(state_view, related_domains(state_view, owner))


def required_since_ms(state_view: StateView, domain: str) -> int | None:
    """Returns the time since which changes to a domain's nodes have required approval, or None if they do not."""
    requiring_domains = find_domains_requiring_approval(state_view, path_to(state_view, domain))
    return min(
        (_requirement_start_ms(state_view, ancestor) for ancestor in requiring_domains),
        default=None,
    )


def clamp_to_requirements_ms(state_view: StateView, owner: str, now_ms: int) -> int:
    """Returns `now_ms`, raised if necessary to the time at which the latest approval requirement was enabled.

    Changes that predate a requirement are exempt from it, so a slow clock could otherwise bypass approval.
    """
    return max(
        [
            now_ms,
            *(
                _requirement_start_ms(state_view, domain)
                for domain in approval_domains(state_view, owner)
            ),
        ]
    )


def _requirement_start_ms(state_view: StateView, domain: str) -> int:
    writes = state_view.siblings(Key(domain, f"domains/{domain}", APPROVAL_REQUIREMENT))
    return min((write.body().start_time.ToMilliseconds() for write in writes), default=0)
