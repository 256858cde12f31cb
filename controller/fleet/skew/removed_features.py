"""Recognizes the stored records of two features that commit 7f25fd7f8 had, and that release 0.1.0 no longer has.

A node's override could name a policy. That policy then applied whatever its tags, and the node opted out of all other
unenforced policies. Ignoring the name would reconfigure the node, so the node is held until a user removes the name.

A command or job could have the action `apply_config`. It is now an unknown field, which no upgrade will make known.
"""

from typing import Final

from google.protobuf.unknown_fields import UnknownFieldSet

from souverix.v1 import command_pb2, node_pb2

_APPLY_CONFIG_FIELD_NUMBER: Final = 3


def explain_named_policy(override: node_pb2.DesiredState) -> str:
    """Returns why a node is held if its override names a policy, or else an empty string."""
    if not override.policy:
        return ""
    return (
        f"the node's override names the policy {override.policy}, which is no longer supported, so the node keeps "
        "what it runs; tag the node so that the right policies select it, check its drift, and then remove "
        "desiredState.policy"
    )


def explain_removed_action(action: command_pb2.Action) -> str:
    """Returns why an action never runs if it is `apply_config`, or else an empty string."""
    fields = UnknownFieldSet(action)
    if all(fields[index].field_number != _APPLY_CONFIG_FIELD_NUMBER for index in range(len(fields))):
        return ""
    return "the action apply-config is no longer supported; set the configuration in a policy or a node override"
