"""Admission checks for change freezes. Overriding a freeze, or moving a node out of it, requires a role in its domain.

Whether a freeze delays a change is decided at delivery time, in `controller/fleet/desired/change_rules.py`.
"""

from collections.abc import Iterable, Iterator

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.fleet.commands.messages import changes_node
from controller.fleet.desired.change_rules import ConstraintLevel, check_levels, get_inherited_freezes
from controller.fleet.domain_rules import path_to
from controller.fleet.state_view import StateView
from controller.rpc.admission.change import RecordChange
from souverix.internal.v1 import records_pb2

#: The role required to override a domain's freezes.
OVERRIDING_ROLE = Role.OPERATOR

_OVERRIDE_ACTION = "overriding a freeze that does not allow local emergency overrides"


def check_command(change: RecordChange[records_pb2.CommandRecord]) -> None:
    """Rejects an emergency command if the caller may not override an active freeze. Raises `AccessDenied`."""
    command = change.new_value
    if command.override_constraints and changes_node(command.action):
        freezes = get_inherited_freezes(change.after, change.key.domain, command.override_domain)
        for domain, reason in _iter_active_freezes(freezes, change.after.wall_ms):
            change.require_role(OVERRIDING_ROLE, domain, f"{_OVERRIDE_ACTION}; {reason}")


def authorize_exception(state_view: StateView, authorizer: Authorizer, caller: Caller, domain: str, now_ms: int) -> str:
    """Returns the topmost domain whose freezes the caller may lift with an exception in `domain`.

    Raises `AccessDenied` if the caller may not override a freeze that is active at `now_ms`. The freeze would block the
    change anyway, but in an emergency the caller needs to know that immediately.
    """
    freeze_domain = authorizer.find_highest_domain_with_role(OVERRIDING_ROLE, caller, domain)
    for frozen_domain, description in _iter_active_freezes(
        get_inherited_freezes(state_view, domain, freeze_domain), now_ms
    ):
        authorizer.require(OVERRIDING_ROLE, f"{_OVERRIDE_ACTION} ({description})", caller, frozen_domain)
    return freeze_domain


def check_move(change: RecordChange[records_pb2.Placement]) -> None:
    """Requires the operator role in a frozen domain to move a node out of it. Raises `AccessDenied`."""
    if change.new_value.domain == change.key.domain:
        return
    target_path = path_to(change.after, change.new_value.domain)
    for domain, reason in _iter_active_freezes(
        get_inherited_freezes(change.after, change.key.domain), change.after.wall_ms
    ):
        if domain not in target_path:
            change.require_role(OVERRIDING_ROLE, domain, f"moving a node out of a frozen domain; {reason}")


def _iter_active_freezes(freezes: Iterable[ConstraintLevel], now_ms: int) -> Iterator[tuple[str, str]]:
    """Yields (domain, description) for every active freeze."""
    for level in freezes:
        if reasons := check_levels([level], now_ms).reasons:
            yield level.name.removeprefix("domains/"), reasons[0]
