"""Resolves the name of a rollout to the part that the caller may see or control."""

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.rollouts.counts import NODE_STATES, count_nodes
from controller.features.rollouts.rollout import read_rollout_record
from controller.features.rollouts.status import parse_domain_rollout_name
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.revisions.sites import find_site
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.state_view import StateView
from controller.replica.replica import Replica
from controller.rpc.inheritance import is_inherited
from federation.errors import NotFound


async def resolve_domain_rollout(replica: Replica, name: str, role: Role, method: str, caller: Caller) -> DomainRollout:
    """Returns the domain rollout that a request for the rollout `name` applies to.

    This is a descendant's share of the named rollout in two cases: the caller has `role` only in that descendant's
    subtree, or this controller is in an air-gapped site, which runs the rollout on its own.

    Raises:
        InvalidField: If the name is invalid.
        AccessDenied: If the caller has `role` in no such subtree, or in several.
        NotFound: If the share's domain takes no part in the rollout.
    """
    domain_rollout = parse_domain_rollout_name(name)
    domain = find_own_site(replica, domain_rollout.domain) or domain_rollout.domain
    if not replica.authorizer.find_subtrees(role, caller, domain):
        domain = domain_rollout.domain
    domain_rollout = domain_rollout._replace(domain=replica.authorizer.select_subtree(role, method, caller, domain))
    if not await takes_part(replica, domain_rollout):
        raise build_not_found_error(name, domain_rollout)
    return domain_rollout


def build_not_found_error(name: str, domain_rollout: DomainRollout) -> NotFound:
    """Returns the error for a rollout that is missing or hidden. The caller must not learn which."""
    return NotFound(f"{name} not found on this controller", subject=name, domain=domain_rollout.domain)


def may_know_of(replica: Replica, caller: Caller, domain_rollout: DomainRollout) -> bool:
    """Returns whether the caller may read a policy or job, or a share of its rollout. See `is_taking_part`."""
    roots = replica.authorizer.find_subtrees(Role.VIEWER, caller, domain_rollout.owner)
    return any(is_taking_part(replica, domain_rollout._replace(domain=root)) for root in roots)


def find_own_site(replica: Replica, ancestor: str) -> str:
    """Returns the air-gapped site below `ancestor` that contains this controller, or an empty string."""
    return find_site(replica.state.authority, ancestor, replica.config.controller.domain)


async def takes_part(replica: Replica, domain_rollout: DomainRollout) -> bool:
    """Like `is_taking_part`, but first updates the node index if the answer can depend on it."""
    if not (domain_rollout.is_owner or domain_rollout.is_job or has_nodes(replica.state, domain_rollout)):
        await replica.nodes.catch_up()
    return is_taking_part(replica, domain_rollout)


def is_taking_part(replica: Replica, domain_rollout: DomainRollout) -> bool:
    """Returns whether `domain_rollout.domain` declares or inherits the policy, or has nodes in the rollout.

    Inheritance is decided from the tags in the node index, which can lag behind the log.
    """
    if domain_rollout.is_owner or has_nodes(replica.state, domain_rollout):
        return True
    if domain_rollout.is_job or not replica.state.authority.is_within(domain_rollout.domain, domain_rollout.owner):
        return False
    history = read_policy_history(replica.state, domain_rollout.owner, domain_rollout.id, domain_rollout.domain)
    # While an unstaged deletion is paused, nodes still run an earlier revision.
    is_held = history.baseline is not None and history.baseline.is_paused
    return any(
        not revision.is_deletion and is_inherited(replica, revision.spec, [domain_rollout.domain])
        for revision in (history.revisions if is_held else history.revisions[:1])
    )


def has_nodes(state_view: StateView, domain_rollout: DomainRollout) -> bool:
    """Returns whether `domain_rollout.domain` has counted any nodes in the rollout."""
    return count_nodes(read_rollout_record(state_view, domain_rollout, domain_rollout.domain).waves, *NODE_STATES) > 0
