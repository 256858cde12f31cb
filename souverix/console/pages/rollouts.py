"""The rollouts that concern a domain, and one of them in full."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.client.rollouts import describe_content, nodes_in, not_updated_in, versions_of
from souverix.console.display import label, sentence
from souverix.console.forms.action import Offer, denial_reason
from souverix.console.lists import Columns, paged
from souverix.console.view import View
from souverix.v1 import advice_pb2, rollout_pb2

#: States in which a rollout changes nothing any more.
FINISHED = ("completed", "aborted")

#: In which states of a rollout each action makes sense.
ACTION_STATES = {
    "approve-rollout": ("waiting", "running", "paused", "tail", "completed"),
    "pause-rollout": ("", "running", "tail"),
    "resume-rollout": ("paused",),
    "retry-rollout": ("running", "paused", "tail", "completed"),
    "undo-rollout": ("running", "paused", "tail", *FINISHED),
    "abort-rollout": ("", "waiting", "running", "paused", "tail", "completed"),
}

_COLUMNS: Columns = {
    "Rollout": lambda each: each.id,
    "Domain": lambda each: each.domain,
    "Counted in": lambda each: each.share_domain or each.domain,
    "State": lambda each: label(each, "state"),
    "Since": lambda each: each.state_time,
    "Version": versions_of,
    "Nodes": lambda each: nodes_in(*each.waves),
    "Updated": lambda each: sum(wave.succeeded for wave in each.waves),
    "Others": lambda each: not_updated_in(each.waves),
    "Reason": lambda each: each.reason,
}
_NODE_COLUMNS: Columns = {
    "Node": lambda each: each.node,
    "Domain": lambda each: each.domain,
    "Wave": lambda each: each.wave,
    "State": lambda each: each.state,
    "Reason": lambda each: each.reason,
}


async def rollouts_of(
    client: AsyncClient, domain: str, count: int
) -> rollout_pb2.ListRolloutsResponse:
    """Returns the first `count` rollouts that concern a domain."""
    return await client.call(rollouts_request(domain, count))


async def list_rollouts(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Lists the rollouts of a domain and below, and those above that update its nodes. Running ones come first."""
    domain = path["domain"]
    rollouts, denial = await asyncio.gather(
        paged(client, rollouts_request(domain), query, _COLUMNS),
        denial_reason(client, "RolloutService/CreateRollout", domain),
    )
    values = {"domain": domain, "rollouts": rollouts, "offers": [Offer("start-rollout", denial)]}
    return View("rollouts", "Rollouts", values, (domain,))


def rollouts_request(domain: str, count: int = 0) -> rollout_pb2.ListRolloutsRequest:
    """Returns the request for the rollouts that concern a domain, active ones first. `count` is the page size."""
    return rollout_pb2.ListRolloutsRequest(
        domain=domain, include_subtree=True, include_shares=True, active_first=True, page_size=count
    )


async def show_rollout(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows how far a rollout or a share is, why it has paused, what helps, and which nodes are not updated."""
    name = f"domains/{path['domain']}/rollouts/{path['rollout']}"
    rollout = (await client.call(rollout_pb2.GetRolloutRequest(name=name))).rollout
    method = "GetRollout" if rollout.share_domain else "ControlRollout"
    nodes, denial = await asyncio.gather(
        paged(
            client,
            rollout_pb2.ExplainRolloutRequest(name=name),
            query,
            _NODE_COLUMNS,
            rows=lambda reply: reply.nodes,
            total=lambda reply: reply.node_count,
        ),
        denial_reason(client, f"RolloutService/{method}", rollout.domain),
    )
    report = nodes.reply
    spec = MessageToDict(rollout.spec, preserving_proto_field_name=True)
    values = {
        "rollout": rollout,
        "report": report,
        "nodes": nodes,
        "content": json.dumps(spec, indent=2, ensure_ascii=False, sort_keys=True),
        "contents": list(map(describe_content, rollout.contents)),
        "denial": denial,
        "actions": [each for each in ACTION_STATES if not why_in_vain(each, rollout, report)],
    }
    return View("rollout", f"Rollout {rollout.id}", values, (path["domain"],))


def why_in_vain(
    action: str, rollout: rollout_pb2.Rollout, report: rollout_pb2.ExplainRolloutResponse
) -> str:
    """Returns why one of `ACTION_STATES` would do nothing for a rollout as it is, or an empty text."""
    if label(rollout, "state") not in ACTION_STATES[action]:
        return f"it is {state_of(rollout).lower()}"
    if action == "resume-rollout" and report.advice == advice_pb2.ADVICE_UNSAFE:
        return f"it would stay paused. {cause_in(report.reasons[0])}"
    if action == "undo-rollout" and rollout.spec.HasField("action"):
        return "what its nodes did cannot be undone"
    if action == "approve-rollout" and not rollout.awaits_approval:
        return "it awaits no approval"
    if action == "retry-rollout" and not any(
        w.failed or w.stuck or w.skipped for w in rollout.waves
    ):
        return "no node has failed, is unhealthy or was skipped"
    return ""


def state_of(rollout: rollout_pb2.Rollout) -> str:
    """Returns the state of a rollout for people."""
    state = label(rollout, "state")
    words = {"": "starting", "waiting": "awaiting approval", "tail": "waiting for the last nodes"}
    return words.get(state, state)


def cause_in(reason: str) -> str:
    """Returns a controller's reason as a sentence, without the advice for which a page has buttons."""
    cause = re.split(r"; (?:declare another target|resume it$|see `|use --)", sentence(reason))[0]
    # Other reasons begin with an id, whose case matters.
    if re.match(r"(all|another|at|its?|no|node|the|wave) ", cause):
        cause = cause[0].upper() + cause[1:]
    return cause and f"{cause.rstrip('.')}."
