"""Maps actions to the verbs shown in the audit log. The default is the first word of the RPC method, or the
observation's name.
"""

from __future__ import annotations

import re
from typing import Any, Final

from souverix.formatting import enum_field_name

#: Request types that select their action with a field, and the name of that field.
_ACTION_FIELDS: Final = {
    "TransitionNodeRequest": "transition",
    "ControlRolloutRequest": "action",
    "MarkAttentionItemRequest": "state",
    "DecideUnappliedBatchRequest": "decision",
    "AdvanceRotationRequest": "step",
}

#: Verb overrides, keyed by RPC method, observation name or action field value.
_VERBS: Final = {
    "BatchCreateNodes": "create",
    "BatchUpdateNodes": "update",
    "CreateRoleBinding": "grant",
    "DeleteRoleBinding": "revoke",
    "ChangeAuthority": "change-authority",
    "RevokeDriftWaiver": "revoke-waiver",
    "ResetAgentKey": "reset-key",
    "StartMove": "move",
    "CancelMove": "cancel-move",
    "CloseMove": "close-move",
    "StartRotation": "rotate",
    "ReadLogs": "logs",
    "ForwardPort": "port-forward",
    "ExportBackup": "back-up",
    "RELEASE_FROM_QUARANTINE": "release",
    "ACKNOWLEDGED": "acknowledge",
    "SNOOZED": "snooze",
    "OPEN": "reopen",
    "node.quarantined": "quarantine",
    "advisories.imported": "import",
    "node.maintenance_ended": "leave-maintenance",
    "conflict.recorded": "overrule",
    "constraints.overridden": "override",
    "certificate.renewed": "renew",
    "key.rotated": "rotate",
    "authority.transferred": "transfer",
}

_LATER_WORDS: Final = re.compile(r"(?<=[a-z])[A-Z].*")


def action_verb(action: str) -> str:
    """Returns the verb for an RPC method or observation, such as "update" for "souverix.v1.NodeService/UpdateNode"."""
    name = action.rpartition("/")[2]
    default = name if "." in name else _LATER_WORDS.sub("", name).lower().replace("_", "-")
    return _VERBS.get(name, default)


def request_verb(request: Any) -> str:
    """Returns the verb selected by a request's action field, or an empty string if no such field is set."""
    field = _ACTION_FIELDS.get(type(request).__name__)
    return action_verb(enum_field_name(request, field)) if field and getattr(request, field) else ""
