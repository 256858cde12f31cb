"""Maps actions to the verbs shown in the audit log. RPCs declare their verbs in the schema (`options.proto`)."""

import re
from functools import cache
from typing import Any, Final

from google.protobuf import descriptor_pool
from google.protobuf.message import Message

from souverix.formatting import enum_field_name
from souverix.v1 import options_pb2

#: The verbs of observations, which a controller records without an RPC. The default is the observation's name.
_OBSERVATION_VERBS: Final = {
    "node.quarantined": "quarantine",
    "advisories.imported": "import",
    "node.maintenance_ended": "leave-maintenance",
    "conflict.recorded": "overrule",
    "conflict.merged": "auto-merge",
    "constraints.overridden": "override",
    "certificate.renewed": "renew",
    "key.prepared": "prepare",
    "key.retired": "retire",
    "authority.transferred": "transfer",
}

_LATER_WORDS: Final = re.compile(r"(?<=[a-z])[A-Z].*")


def action_verb(action: str) -> str:
    """Returns the verb for an RPC method or observation, such as "update" for "souverix.v1.NodeService/UpdateNode"."""
    service, _, name = action.rpartition("/")
    if not service:
        return _OBSERVATION_VERBS.get(name, name)
    first_word = _LATER_WORDS.sub("", name).lower()
    try:
        method: Any = descriptor_pool.Default().FindMethodByName(f"{service}.{name}")
    except KeyError:  # The entry was written by a controller that runs another release.
        return first_word
    return method.GetOptions().Extensions[options_pb2.audit_verb] or first_word


def request_verb(request: Any) -> str:
    """Returns the verb selected by a request's action field, or an empty string if no such field is set."""
    field = _find_action_field(request.DESCRIPTOR) if isinstance(request, Message) else None
    if field is None:
        return ""
    value = field.enum_type.values_by_number.get(getattr(request, field.name))
    if value is None or not value.number:
        return ""
    declared_verb: str = value.GetOptions().Extensions[options_pb2.action_verb]
    return declared_verb or enum_field_name(request, field.name).lower().replace("_", "-")


@cache
def _find_action_field(request_type: Any) -> Any:
    """Returns the descriptor of the field with the `selects_action` option, or None."""
    for field in request_type.fields:
        if field.GetOptions().Extensions[options_pb2.selects_action]:
            return field
    return None
