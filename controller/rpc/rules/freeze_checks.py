"""Checks of `rules.py` for freezes: overriding one, or moving a node out of one, needs a role in its domain.

Whether a change waits for a freeze is decided when it is sent: `controller/fleet/desired/change_rules.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.fleet.commands.messages import changes_node
from controller.fleet.desired.change_rules import (
    ConstraintLevel,
    check_levels,
    inherited_freezes,
)
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.edits import is_same_revision
from controller.fleet.revisions.history import history_of
from controller.replica.writes import WriteContext, audit_override
from controller.rpc.rules.change import FactChange
from souverix.internal.v1 import facts_pb2
from souverix.internal.v1.revisions_pb2 import EmergencyOverride
from souverix.v1 import policy_pb2

#: The role with which a person overrides the freezes of a domain.
OVERRIDING_ROLE = Role.OPERATOR

_OVERRIDING = "overriding a freeze without local emergencies"


def check_command(change: FactChange[facts_pb2.CommandFact]) -> None:
    """Refuses an emergency that a freeze would hold back. Raises `AccessDenied`."""
    command = change.written
    if command.override_constraints and changes_node(command.action):
        freezes = inherited_freezes(change.after, change.key.domain, command.override_domain)
        for domain, reason in _active(freezes, change.after.wall_ms):
            change.require(OVERRIDING_ROLE, domain, f"{_OVERRIDING}; {reason}")


def authorize_emergency(
    context: WriteContext,
    authorizer: Authorizer,
    caller: Caller,
    domain: str,
    resource: str,
    reason: str,
) -> EmergencyOverride:
    """Audits an emergency override for a policy or job in `domain`, and returns it.

    Raises `AccessDenied` if an active freeze is beyond the caller's roles. The change would wait in any case, but in an
    emergency the caller must learn that immediately.
    """
    facts, topmost = context.proposal, authorizer.topmost(OVERRIDING_ROLE, caller, domain)
    for frozen, why in _active(inherited_freezes(facts, domain, topmost), facts.wall_ms):
        authorizer.require(OVERRIDING_ROLE, f"{_OVERRIDING} ({why})", caller, frozen)
    audit_override(context, caller, [domain], resource, reason)
    return EmergencyOverride(reason=reason, domain=topmost, principal=caller.principal)


def check_strategy(change: FactChange[policy_pb2.PolicySpec]) -> None:
    """Rejects a strategy edit that could extend an emergency override beyond the caller's roles. Raises `AccessDenied`.

    The strategy applies immediately, and decides which nodes the overridden revision reaches.
    """
    domain, spec = change.key.domain, change.new
    history = history_of(change.before, domain, change.key.subject.partition("/")[2])
    if spec is None or spec.strategy == history.last_spec.strategy:
        return
    action = "changing the strategy under an emergency override"
    latest, stable = history.latest, history.stable
    if (
        latest
        and latest is not stable
        and latest.marks.emergency
        and is_same_revision(latest.spec, spec)
    ):
        change.require(OVERRIDING_ROLE, latest.marks.emergency.domain, action)
    # Even after a new revision, an abort would make the stable one the target again.
    if stable and stable.marks.emergency:
        freezes = inherited_freezes(change.after, domain, domain)
        for _, reason in _active(freezes, change.after.wall_ms):
            change.require(OVERRIDING_ROLE, stable.marks.emergency.domain, f"{action}; {reason}")


def check_move(change: FactChange[facts_pb2.Placement]) -> None:
    """Refuses to take a node out of a frozen domain without a role there. Raises `AccessDenied`."""
    if change.written.domain == change.key.domain:
        return
    target_path = path_to(change.after, change.written.domain)
    for domain, reason in _active(
        inherited_freezes(change.after, change.key.domain), change.after.wall_ms
    ):
        if domain not in target_path:
            change.require(OVERRIDING_ROLE, domain, f"moving a node out of a freeze; {reason}")


def _active(freezes: Iterable[ConstraintLevel], now_ms: int) -> Iterator[tuple[str, str]]:
    """Yields the domain and the description of each freeze that is active."""
    for level in freezes:
        if reasons := check_levels([level], now_ms).reasons:
            yield level.name.removeprefix("domains/"), reasons[0]
