"""Checks of `rules.py` for freezes: overriding one, or moving a node out of one, needs a role in its domain.

Whether a change waits for a freeze is decided when it is sent: `controller/fleet/twin/change_rules.py`.
"""

from __future__ import annotations

from controller.auth.roles import Role
from controller.fleet.command.messages import changes_node
from controller.fleet.twin.change_rules import (
    Level,
    check_levels,
    freezes_above,
)
from controller.fleet.twin.domain_rules import path_to
from controller.rpc.facts.change import FactChange
from souverix.internal.v1 import facts_pb2

#: The role with which a person overrides the freezes of a domain.
OVERRIDING_ROLE = Role.OPERATOR


def check_command(change: FactChange[facts_pb2.CommandFact]) -> None:
    """Refuses an emergency that a freeze would hold back. Raises `AccessDenied`."""
    command = change.written
    if command.override_constraints and changes_node(command.action):
        check_override(change, command.override_domain)


def check_override(change: FactChange, override_domain: str) -> None:
    """Raises `AccessDenied` if a domain above `override_domain` is frozen now, and allows no local emergencies.

    The change would wait in any case. But in an emergency, people must learn this at once.
    """
    for level in freezes_above(change.after, change.key.domain, override_domain):
        _require_role_if_frozen(change, level, "overriding a freeze without local emergencies")


def check_move(change: FactChange[facts_pb2.Placement]) -> None:
    """Refuses to take a node out of a frozen domain without a role there. Raises `AccessDenied`."""
    if change.written.domain == change.key.domain:
        return
    target_path = {
        f"domains/{ancestor}" for ancestor in path_to(change.after, change.written.domain)
    }
    for level in freezes_above(change.after, change.key.domain):
        if level.name not in target_path:
            _require_role_if_frozen(change, level, "moving a node out of a freeze")


def _require_role_if_frozen(change: FactChange, level: Level, action: str) -> None:
    reasons = check_levels([level], change.after.wall_ms).reasons
    if reasons:
        domain = level.name.removeprefix("domains/")
        change.require(OVERRIDING_ROLE, domain, f"{action}; {reasons[0]}")
