"""What a person can do to one node, or to all nodes of a domain that match a filter."""

from __future__ import annotations

from souverix.console.forms.action import Action, Field

_SELECTION = (Field("domain"), Field("filter"))

#: Commands to nodes.
COMMANDS = {
    "ping": Action(
        "Ping",
        "The agent answers. This tests the path to the node and back.",
        "command ping {name}",
        _SELECTION,
    ),
    "apply-desired-state": Action(
        "Apply desired state",
        "The node gets its desired version, configuration and policy now.",
        "command apply-desired {name}",
        _SELECTION,
    ),
    "restart": Action(
        "Restart",
        "The agent restarts, or one of the node's components.",
        "command restart {name}",
        (*_SELECTION, Field("component", "Component", hint="Leave it empty for the agent.")),
    ),
}

#: Steps in the life of a node. They have the names of the API's transitions.
TRANSITIONS = {
    "enter-maintenance": Action(
        "Enter maintenance",
        "People work on the node. It keeps what it has, and needs no attention until the time is over.",
        "set lifecycle {name} enter-maintenance",
        (
            *_SELECTION,
            Field(
                "duration", "Ends by itself after", "4h", "Such as 30m, 4h or 2d.", is_required=True
            ),
        ),
    ),
    "leave-maintenance": Action(
        "End maintenance",
        "The node is in service again.",
        "set lifecycle {name} leave-maintenance",
        _SELECTION,
    ),
    "quarantine": Action(
        "Quarantine",
        "The node is isolated until a person releases it. It gets no changes, and takes only commands that read.",
        "set lifecycle {name} quarantine",
        (
            *_SELECTION,
            Field("exit-condition", "Condition for its release", "somebody has checked the node"),
        ),
        needs_reason=True,
    ),
    "release-from-quarantine": Action(
        "Release from quarantine",
        "The node is in service again, and gets its desired state.",
        "set lifecycle {name} release-from-quarantine",
        _SELECTION,
        needs_reason=True,
    ),
}
