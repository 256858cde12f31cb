"""The rollouts of all domains, and one of them in full."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.client.rollouts import cut_off_notes, describe_content, without_pending
from souverix.console.actions import Offer, denial_reason
from souverix.console.display import label
from souverix.console.view import View
from souverix.v1 import rollout_pb2

#: Most nodes that are shown, of those that are not updated.
MAX_NODES = 50

#: States in which a rollout changes nothing any more.
FINISHED = ("completed", "aborted")

#: In which states of a rollout each action makes sense.
ACTION_STATES = {
    "approve-rollout": ("waiting", "running", "paused", "tail", "completed"),
    "pause-rollout": ("running", "tail"),
    "resume-rollout": ("paused",),
    "retry-rollout": ("running", "paused", "tail", "completed"),
    "abort-rollout": ("new", "waiting", "running", "paused", "tail", "completed"),
    "undo-rollout": ("running", "paused", "tail", *FINISHED),
}


async def show_rollout(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the waves of a rollout, whether it is safe to go on, and which nodes are not updated."""
    name = f"domains/{path['domain']}/rollouts/{path['rollout']}"
    found, report, disabled_reason = await asyncio.gather(
        client.call(rollout_pb2.GetRolloutRequest(name=name)),
        client.call(rollout_pb2.ExplainRolloutRequest(name=name, page_size=MAX_NODES)),
        denial_reason(client, "RolloutService/ControlRollout", path["domain"]),
    )
    offers = [
        Offer(action, disabled_reason or _inapplicable_reason(action, found.rollout))
        for action in ACTION_STATES
    ]
    values = {
        "rollout": found.rollout,
        "report": report,
        "content": json.dumps(
            MessageToDict(found.rollout.spec, preserving_proto_field_name=True),
            indent=2,
            ensure_ascii=False,
            sort_keys=True,
        ),
        "offers": offers,
        "contents": list(map(describe_content, found.rollout.contents)),
        "cut_off": cut_off_notes(report.domains),
        "without_pending": without_pending(report),
    }
    return View("rollout", f"Rollout {path['rollout']}", values, (path["domain"],))


def _inapplicable_reason(action: str, rollout: rollout_pb2.Rollout) -> str:
    """Returns why an action makes no sense for a rollout as it is, or an empty text."""
    if action == "undo-rollout" and rollout.spec.HasField("action"):
        return "what its nodes did cannot be undone"
    if action == "approve-rollout" and not rollout.awaits_approval:
        return "it awaits no approval"
    if action == "retry-rollout" and not any(
        w.failed or w.stuck or w.skipped for w in rollout.waves
    ):
        return "no node has failed, is stuck or was skipped"
    state = label(rollout, "state") or "new"
    return "" if state in ACTION_STATES[action] else f"not while it is {state}"
