"""The plain word for each action: the first word of its method, or the name of an observation, by default."""

from __future__ import annotations

import re
from typing import Any, Final

from souverix.formatting import enum_field_name

#: Requests that name their action in a field.
_FIELDS: Final = {
    "TransitionNodeRequest": "transition",
    "ControlRolloutRequest": "action",
    "MarkAttentionItemRequest": "state",
    "DecideUnappliedBatchRequest": "decision",
    "AdvanceRotationRequest": "step",
}

#: By method, observation, or value of such a field.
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


def verb_of(action: str) -> str:
    """Returns the verb of a method or an observation: "update" for "souverix.v1.NodeService/UpdateNode"."""
    name = action.rpartition("/")[2]
    default = name if "." in name else _LATER_WORDS.sub("", name).lower().replace("_", "-")
    return _VERBS.get(name, default)


def verb_in(request: Any) -> str:
    """Returns the verb that a request names, or an empty string if its method says all."""
    field = _FIELDS.get(type(request).__name__)
    return verb_of(enum_field_name(request, field)) if field and getattr(request, field) else ""
