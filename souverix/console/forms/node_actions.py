"""Actions on a single node, or on all nodes in a domain that match a filter."""

from souverix.console.forms.action import Field, FormAction
from souverix.console.forms.scripts import customize_command

_SELECTION = (Field("domain"), Field("filter"))

#: Actions that send a command to nodes.
COMMANDS = {
    "ping": FormAction(
        "Ping", "Tests connectivity with a round trip to the node's agent.", "command ping {name}", _SELECTION
    ),
    "apply-desired-state": FormAction(
        "Apply desired state",
        "Repairs drift once, by resending the node's assigned versions and configuration.",
        "command apply-desired {name}",
        _SELECTION,
    ),
    "restart": FormAction(
        "Restart",
        "Restarts the node's agent or one of its components.",
        "command restart {name}",
        (*_SELECTION, Field("component", "Component", hint="Leave empty to restart the agent.")),
    ),
    "run-script": FormAction(
        "Run script",
        "Runs a script that the node's owner has allowed, and returns its result.",
        "command run-script {name}",
        (
            *_SELECTION,
            Field(
                "script",
                "Script",
                hint="No script is known for this selection, but you can enter a name.",
                allows_other=True,
            ),
            Field("param", "Parameters", hint="One per line, such as path=/var. Values are audited."),
            Field("read-only", "Read-only", hint="Nodes reject the script unless it is declared read-only."),
        ),
        customize=customize_command,
    ),
}

#: Lifecycle transitions. The keys match the names of the API's `LifecycleTransition` values.
TRANSITIONS = {
    "enter-maintenance": FormAction(
        "Enter maintenance",
        "Suspends updates and attention items for the node until the maintenance period ends.",
        "set lifecycle {name} enter-maintenance",
        (
            *_SELECTION,
            Field(
                "duration",
                "Duration",
                "4h",
                "For example, 30m, 4h or 2d. Maintenance then ends automatically.",
                is_required=True,
            ),
        ),
    ),
    "leave-maintenance": FormAction(
        "End maintenance", "Returns the node to service.", "set lifecycle {name} leave-maintenance", _SELECTION
    ),
    "quarantine": FormAction(
        "Quarantine",
        "Isolates the node until a user releases it. The node receives no changes and accepts only read-only commands.",
        "set lifecycle {name} quarantine",
        (*_SELECTION, Field("exit-condition", "Exit condition", "an operator has inspected the node")),
        needs_reason=True,
    ),
    "release-from-quarantine": FormAction(
        "Release from quarantine",
        "Returns the node to service and applies its desired state.",
        "set lifecycle {name} release-from-quarantine",
        _SELECTION,
        needs_reason=True,
    ),
}
