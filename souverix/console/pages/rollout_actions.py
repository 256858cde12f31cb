"""The forms that control the rollouts of policies and jobs."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from souverix.client import AsyncClient, BadInput
from souverix.console.display import label
from souverix.console.forms.action import Action, Field, Outcome, Panel
from souverix.console.forms.effects import read_until
from souverix.console.pages.policy_preview import PREVIEW
from souverix.console.pages.rollouts import cause_in, state_of, why_ineffective
from souverix.v1 import rollout_pb2

_GOING_ON = ("running", "tail", "completed")


async def _standing(verb: str, client: AsyncClient, outcome: Outcome) -> Mapping[str, Any]:
    """Raises `BadInput` if the action would do nothing."""
    name = outcome.request.name
    rollout = (await client.call(rollout_pb2.GetRolloutRequest(name=name))).rollout
    report = await client.call(rollout_pb2.ExplainRolloutRequest(name=name, page_size=1))
    if reason := why_ineffective(verb, rollout):
        raise BadInput(f"This would do nothing for {rollout.id}: {reason}")
    return {"rollout": rollout, "report": report}


async def _effect(states: tuple[str, ...], client: AsyncClient, outcome: Outcome) -> str:
    """Says whether a rollout has reached one of some states."""
    reply, has_followed = await read_until(
        client,
        rollout_pb2.GetRolloutRequest(name=outcome.request.name),
        lambda reply: label(reply.rollout, "state") in states,
    )
    rollout = outcome.reply.rollout if reply is None else reply.rollout
    state = state_of(rollout)
    if has_followed:
        return f"{rollout.id} is {state} now."
    if reply is None or not rollout.state:
        return f"Your order is recorded. It is not known yet whether {rollout.id} follows it."
    return f"Your order is recorded, but {rollout.id} is still {state}. {cause_in(rollout.reason)}"


def _control(verb: str, description: str, *states: str) -> dict[str, Action]:
    """`states` are those that the person expects afterwards."""
    name = f"{verb}-rollout"
    action = Action(
        f"{verb.capitalize()} rollout",
        description,
        f"rollout {verb} {{name}}",
        (Field("job"), Field("revision")),
        preview=Panel("rollout-control", partial(_standing, verb)),
        notice=partial(_effect, states),
    )
    return {name: action}


ACTIONS = {
    "change-version": Action(
        "Change version",
        "This edits the policy. If it has a strategy, the new revision starts with the first wave.",
        "set policy {name}",
        (
            Field("version", "Versions", hint="One per line, such as sip=2.1.0.", is_required=True),
            Field(
                "wave", "Waves", hint="One per line, such as 10%. Empty: unchanged.", is_rare=True
            ),
        ),
        preview=PREVIEW,
    ),
    "undo-rollout": Action(
        "Undo rollout",
        "The policy gets the content of an earlier revision, which is rolled out like any other edit.",
        "rollout undo {name}",
        (
            Field("to-revision", "Revision", hint="Empty: the previous one that was not aborted."),
            Field("skip-waves", "Open all waves at once"),
        ),
        preview=PREVIEW,
    ),
    "remove-strategy": Action(
        "Remove strategy",
        "This edit and all later ones reach all nodes at once, without waves or a budget.",
        "set policy {name} --unset strategy",
        preview=PREVIEW,
    ),
    "override-rollout": Action(
        "Override freezes",
        "For emergencies: the latest revision ignores freezes, maintenance windows and other constraints.",
        "rollout override {name}",
        (Field("revision"),),
        needs_reason=True,
        preview=Panel("rollout-control", partial(_standing, "override")),
    ),
    **_control("approve", "The approval covers the content that the page showed.", *_GOING_ON),
    **_control("pause", "No further node is updated. Updates in progress continue.", "paused"),
    **_control("resume", "The rollout continues, and accepts the failures so far.", *_GOING_ON),
    **_control(
        "retry", "The rollout restarts from the first wave, and retries failed nodes.", *_GOING_ON
    ),
    **_control(
        "abort",
        "A policy's nodes roll back to its stable revision, if it has one. A job starts on no further node.",
        "aborted",
    ),
}
