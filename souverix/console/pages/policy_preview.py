"""Shows in the forms of a policy which values of which nodes will change."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from souverix.client import AsyncClient
from souverix.client.rollouts import describe_update, vulnerability_lines
from souverix.console.forms.action import Outcome, Panel
from souverix.v1 import domain_pb2, policy_pb2


async def _load(client: AsyncClient, outcome: Outcome) -> Mapping[str, Any]:
    found = outcome.plan
    if not isinstance(found, policy_pb2.PreviewPolicyResponse):
        return {"found": None}
    name = getattr(outcome.request, "name", "") or outcome.reply.policy.name
    home = await client.call(domain_pb2.GetDomainRequest(name=name.rsplit("/", 2)[0]))
    # The person confirms this number. That of a partial preview differs from call to call.
    is_partial = found.examined_node_count < found.node_count
    outcome.node_count = found.node_count if is_partial else found.changed_node_count
    return {
        "found": found,
        "home": home.domain,
        "describe_update": describe_update,
        "vulnerability_lines": vulnerability_lines,
    }


PREVIEW = Panel("policy-preview", _load)
