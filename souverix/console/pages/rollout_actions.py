"""Plans, starts and steers rollouts."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from souverix.client import AsyncClient, BadInput
from souverix.client.rollouts import describe_update, vulnerability_lines
from souverix.console.display import label
from souverix.console.forms.action import Action, Field, Outcome, Panel
from souverix.console.forms.effects import read_until
from souverix.console.pages.rollouts import cause_in, state_of, why_in_vain
from souverix.v1 import rollout_pb2

_GOING_ON = ("running", "tail", "completed")


async def _plan(client: AsyncClient, outcome: Outcome) -> Mapping[str, Any]:
    rollout = outcome.reply.rollout
    request = rollout_pb2.PlanRolloutRequest(
        domain=rollout.domain, rollout_id=rollout.id, spec=rollout.spec
    )
    return {
        "rollout": rollout,
        "plan": await client.call(request),
        "describe_update": describe_update,
        "vulnerability_lines": vulnerability_lines,
    }


async def _standing(action: str, client: AsyncClient, outcome: Outcome) -> Mapping[str, Any]:
    """Raises `BadInput` if the action would do nothing. The controller would accept it all the same."""
    name = outcome.request.name
    rollout = (await client.call(rollout_pb2.GetRolloutRequest(name=name))).rollout
    report = await client.call(rollout_pb2.ExplainRolloutRequest(name=name, page_size=1))
    if reason := why_in_vain(action, rollout, report):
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
        preview=Panel("rollout-control", partial(_standing, name)),
        notice=partial(_effect, states),
    )
    return {name: action}


PLAN = Panel("rollout-plan", _plan)
_FAILURES = Field(
    "max-failures", "Limit of failed updates", hint="It pauses when so many have failed."
)

ACTIONS = {
    "start-rollout": Action(
        "Start rollout",
        "Nodes are updated wave by wave. You see the plan before anything begins.",
        "create rollout {domain}/{id}",
        (
            Field("id", "Name", hint="Such as gateway-2", is_required=True),
            Field("target-version", "Version", hint="Such as 2.1.0"),
            Field(
                "filter", "Nodes", hint="A filter, such as tags:gateway or id = edge-7. Empty: all."
            ),
            Field(
                "wave",
                "Waves",
                hint="One on each line: a share such as 10%, or a filter. All others come last.",
            ),
            Field("target-component", "Components", hint="name=version on each line", is_rare=True),
            Field("config", "Configuration", hint="key=value on each line", is_rare=True),
            Field("policy", "Policy", is_rare=True),
            Field("max-unavailable", "Most updates at a time", is_rare=True),
            _FAILURES._replace(is_rare=True),
            Field("soak-time", "Time under observation", hint="Such as 10m", is_rare=True),
            Field("allow-downgrade", "Allow a downgrade", is_rare=True),
            Field("needs-approval", "Another person must approve it", is_rare=True),
        ),
        preview=PLAN,
    ),
    "retarget-rollout": Action(
        "Change version",
        "The rollout begins again at once, with its first wave and this version.",
        "set rollout {name}",
        (Field("target-version", "Version", is_required=True),),
        preview=PLAN,
    ),
    "tolerate-failures": Action(
        "Allow more failures",
        "The rollout stays paused until you resume it. A wave can have a lower limit of its own.",
        "set rollout {name}",
        (_FAILURES._replace(is_required=True),),
        preview=PLAN,
    ),
    "undo-rollout": Action(
        "Undo rollout",
        "It is aborted. Another rollout gives its nodes back what they had before, in one wave.",
        "rollout undo {name}",
        preview=PLAN,
    ),
    **_control("approve", "It goes on as the page showed it, until it is edited.", *_GOING_ON),
    **_control(
        "pause", "No further node is updated. Updates that have begun are completed.", "paused"
    ),
    **_control("resume", "It continues where it was.", *_GOING_ON),
    **_control(
        "retry",
        "Nodes that failed, are unhealthy or were skipped are tried again, from the first wave on.",
        *_GOING_ON,
    ),
    **_control("abort", "It ends for good. Nodes keep what they have.", "aborted"),
}
