"""The actions that pages declare, by the name in their address."""

from __future__ import annotations

from souverix.console.forms import node_actions
from souverix.console.forms.action import Action, Panel
from souverix.console.pages import authority, conflicts, enrollments, rollout_actions

_ITEM = Panel("attention-preview")

ACTIONS = {
    **node_actions.COMMANDS,
    "acknowledge": Action(
        "Acknowledge",
        "The item leaves the list, and comes back if the problem gets worse.",
        "set attention {name} --state acknowledged",
        preview=_ITEM,
        needs_reason=True,
    ),
    "snooze": Action(
        "Snooze",
        "The item comes back in 4 hours if the problem lasts.",
        "set attention {name} --state snoozed --duration 4h",
        preview=_ITEM,
        needs_reason=True,
    ),
    "reopen": Action(
        "Open again",
        "The item is back in the list for everybody.",
        "set attention {name} --state open",
        preview=_ITEM,
    ),
    **conflicts.ACTIONS,
    **enrollments.ACTIONS,
    "cancel-command": Action(
        "Cancel command",
        "Nodes that do not have it yet do not get it. Others are asked to stop, and may still finish.",
        "command cancel {name}",
    ),
    **node_actions.TRANSITIONS,
    **rollout_actions.ACTIONS,
    **authority.ACTIONS,
}
