"""The catalog of page-specific actions, keyed by the name in their `/do/NAME` URL."""

from souverix.console.forms import node_actions
from souverix.console.forms.action import FormAction, Panel
from souverix.console.pages import authority, conflicts, enrollments, rollout_actions

_ATTENTION_PREVIEW = Panel("attention-preview")

ACTIONS = {
    **node_actions.COMMANDS,
    "acknowledge": FormAction(
        "Acknowledge",
        "Hides the attention item unless the problem gets worse.",
        "set attention {name} --state acknowledged",
        preview=_ATTENTION_PREVIEW,
        allows_multiple=True,
        needs_reason=True,
    ),
    "snooze": FormAction(
        "Snooze",
        "Hides the attention item for 4 hours.",
        "set attention {name} --state snoozed --duration 4h",
        preview=_ATTENTION_PREVIEW,
        allows_multiple=True,
        needs_reason=True,
    ),
    "reopen": FormAction(
        "Reopen",
        "Returns the attention item to the open list for all users.",
        "set attention {name} --state open",
        preview=_ATTENTION_PREVIEW,
        allows_multiple=True,
    ),
    **conflicts.ACTIONS,
    **enrollments.ACTIONS,
    "cancel-command": FormAction(
        "Cancel command",
        "Stops further deliveries. Nodes that already received the command are asked to stop, but may still finish it.",
        "command cancel {name}",
    ),
    **node_actions.TRANSITIONS,
    **rollout_actions.ACTIONS,
    **authority.ACTIONS,
}

#: The titles of the actions that the policy editor handles, by action name.
EDITOR_TITLES = {"create-policy": "Create policy", "edit-policy": "Edit policy"}
