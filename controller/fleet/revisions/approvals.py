"""Approval requirements of domains: where they apply, and since when.

A requirement is not retroactive: revisions that were stable before it started stay in effect. Otherwise, turning it on
would withdraw every policy from the domain's nodes.
"""

from __future__ import annotations

from controller.fleet.domain_rules import domains_requiring_approval, path_to
from controller.fleet.facts import Facts, get_authority_table
from federation.events.aspects import APPROVAL_REQUIREMENT
from federation.events.identifiers import Key


def related_domains(facts: Facts, domain: str) -> list[str]:
    """Returns a domain with its ancestors and descendants, parents first."""
    return [*path_to(facts, domain)[:-1], *get_authority_table(facts).subtree_of(domain)]


def approval_domains(facts: Facts, owner: str) -> list[str]:
    """Returns the domains whose approval requirement covers some of the nodes in the subtree of `owner`."""
    return domains_requiring_approval(facts, related_domains(facts, owner))


def required_since_ms(facts: Facts, domain: str) -> int | None:
    """Returns since when a domain's nodes have been under an approval requirement, or None if they are not."""
    requiring = domains_requiring_approval(facts, path_to(facts, domain))
    return min((_start_ms(facts, each) for each in requiring), default=None)


def after_requirements_ms(facts: Facts, owner: str, now_ms: int) -> int:
    """Returns the time to record for an edit or a promotion, so that a slow clock cannot exempt it from approval."""
    return max([now_ms, *(_start_ms(facts, each) for each in approval_domains(facts, owner))])


def _start_ms(facts: Facts, domain: str) -> int:
    writes = facts.siblings(Key(domain, f"domains/{domain}", APPROVAL_REQUIREMENT))
    return min((each.body().start_time.ToMilliseconds() for each in writes), default=0)
