"""The preview panel for policy forms, which shows the values that will change on each node."""

from collections.abc import Mapping
from typing import Any

from souverix.client import AsyncClient
from souverix.client.rollouts import describe_restart, describe_update, vulnerability_lines
from souverix.console.forms.action import FormOutcome, Panel
from souverix.v1 import policy_pb2


async def load_preview(client: AsyncClient, outcome: FormOutcome) -> Mapping[str, Any]:
    """Returns the template values for the outcome's plan, and sets the outcome's node count."""
    preview = outcome.plan
    if not isinstance(preview, policy_pb2.PreviewPolicyResponse):
        return {"preview": None}
    # The user confirms this number, so it must be stable. A partial preview reports a varying changed count, so use
    # the total node count in that case.
    is_partial = preview.examined_node_count < preview.node_count
    outcome.node_count = preview.node_count if is_partial else preview.changed_node_count
    return {
        "preview": preview,
        "describe_restart": describe_restart,
        "describe_update": describe_update,
        "vulnerability_lines": vulnerability_lines,
    }


PREVIEW = Panel("policy-preview", load_preview)
