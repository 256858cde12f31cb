"""The rollouts of all domains, and one of them in full."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.console.actions import Offer, find_obstacle
from souverix.console.view import View
from souverix.console.words import word
from souverix.v1 import rollout_pb2

#: Most nodes that are shown, of those that are not updated.
NODES = 50

#: States in which a rollout changes nothing any more.
FINISHED = ("completed", "aborted")

#: In which states of a rollout each action makes sense.
STATES = {
    "approve-rollout": ("waiting", "running", "paused", "tail", "completed"),
    "pause-rollout": ("running", "tail"),
    "resume-rollout": ("paused",),
    "abort-rollout": ("new", "waiting", "running", "paused", "tail"),
    "undo-rollout": FINISHED,
}


async def show_rollout(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the waves of a rollout, whether it is safe to go on, and which nodes are not updated."""
    name = f"domains/{path['domain']}/rollouts/{path['rollout']}"
    found, report, obstacle = await asyncio.gather(
        client.call(rollout_pb2.GetRolloutRequest(name=name)),
        client.call(rollout_pb2.ExplainRolloutRequest(name=name, page_size=NODES)),
        find_obstacle(client, "RolloutService/ControlRollout", path["domain"]),
    )
    offers = [Offer(action, obstacle or _senseless(action, found.rollout)) for action in STATES]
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
        "unheard_count": may_begin_unheard(report.domains),
    }
    return View("rollout", f"Rollout {path['rollout']}", values, (path["domain"],))


def may_begin_unheard(domains: Iterable[rollout_pb2.RolloutDomain]) -> int:
    """Returns how many nodes may still begin in domains that are not heard, also after the rollout was stopped."""
    unheard = {each.domain: each for each in domains if each.unreachable}
    return sum(
        max(0, each.granted.unavailable - each.returned.unavailable - each.used.unavailable)
        for each in unheard.values()
        # The numbers of a domain include those below.
        if each.parent not in unheard
    )


def _senseless(action: str, rollout: rollout_pb2.Rollout) -> str:
    """Returns why an action makes no sense for a rollout as it is, or an empty text."""
    if action == "undo-rollout" and rollout.spec.HasField("action"):
        return "what its nodes did cannot be undone"
    if action == "approve-rollout" and not rollout.awaits_approval:
        return "it awaits no approval"
    state = word(rollout, "state") or "new"
    return "" if state in STATES[action] else f"not while it is {state}"
