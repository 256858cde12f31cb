"""The forms that control the rollouts of policies and jobs."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from souverix.client import AsyncClient, BadInput
from souverix.console.display import enum_label
from souverix.console.forms.action import Field, FormAction, FormOutcome, Panel
from souverix.console.forms.effects import poll_until
from souverix.console.pages.policy_preview import PREVIEW
from souverix.console.pages.rollouts import format_rollout_reason, format_rollout_state, no_effect_reason
from souverix.v1 import rollout_pb2

_PROCEEDING_STATES = ("running", "tail", "blocked", "completed")


async def _load_preview(verb: str, client: AsyncClient, outcome: FormOutcome) -> Mapping[str, Any]:
    """Loads a rollout's status for the preview. Raises `BadInput` if the action would have no effect."""
    name = outcome.request.name
    rollout = (await client.call(rollout_pb2.GetRolloutRequest(name=name))).rollout
    report = await client.call(rollout_pb2.ExplainRolloutRequest(name=name, page_size=1))
    if reason := no_effect_reason(verb, rollout):
        raise BadInput(f"This action would have no effect on {rollout.id}: {reason}")
    return {"rollout": rollout, "report": report}


async def _build_notice(states: tuple[str, ...], client: AsyncClient, outcome: FormOutcome) -> str:
    """Waits briefly for a rollout to reach one of `states`, and returns a message that reports its state."""
    reply, has_reached_state = await poll_until(
        client,
        rollout_pb2.GetRolloutRequest(name=outcome.request.name),
        lambda reply: enum_label(reply.rollout, "state") in states,
    )
    rollout = outcome.reply.rollout if reply is None else reply.rollout
    state = format_rollout_state(rollout)
    if has_reached_state:
        return f"{rollout.id} is now {state}."
    if reply is None or not rollout.state:
        return f"Request accepted. The new state of {rollout.id} is not known yet."
    return f"Request accepted, but {rollout.id} is still {state}. {format_rollout_reason(rollout.reason)}"


def _define_control(verb: str, description: str, *states: str) -> dict[str, FormAction]:
    """Defines the action for `rollout VERB`. The rollout is expected to reach one of `states` afterwards."""
    name = f"{verb}-rollout"
    action = FormAction(
        f"{verb.capitalize()} rollout",
        description,
        f"rollout {verb} {{name}}",
        (Field("job"), Field("revision"), *([] if verb == "approve" else [Field("in")])),
        preview=Panel("rollout-control", partial(_load_preview, verb)),
        notice=partial(_build_notice, states),
    )
    return {name: action}


ACTIONS = {
    "undo-rollout": FormAction(
        "Undo rollout",
        "Restores an earlier revision of the policy, and rolls it out like any other edit.",
        "rollout undo {name}",
        (
            Field("to-revision", "Revision", hint="Defaults to the previous revision that was not aborted."),
            Field("skip-waves", "Start all waves immediately"),
        ),
        preview=PREVIEW,
    ),
    "promote-rollout": FormAction(
        "Promote rollout",
        "Skips the remaining waves. The disruption budget, freezes and approvals still apply.",
        "rollout promote {name}",
        (Field("revision"),),
        preview=Panel("rollout-control", partial(_load_preview, "promote")),
        notice=partial(_build_notice, (*_PROCEEDING_STATES, "waiting")),
    ),
    "remove-strategy": FormAction(
        "Remove strategy",
        "Applies this and all later edits to all nodes immediately, without waves or a disruption budget.",
        "set policy {name} --unset strategy",
        preview=PREVIEW,
    ),
    "override-rollout": FormAction(
        "Override freezes",
        "For emergencies: grants a temporary exception from freezes, maintenance windows and other constraints.",
        "rollout override {name}",
        (Field("job"), Field("in"), Field("ttl", "Duration", hint="Defaults to 24h. Use 0s to end the exception.")),
        needs_reason=True,
        preview=Panel("rollout-control", partial(_load_preview, "override")),
    ),
    **_define_control("approve", "Approves the content shown on the rollout page.", *_PROCEEDING_STATES),
    **_define_control("pause", "Stops starting new node updates. Updates in progress continue.", "paused"),
    **_define_control("resume", "Accepts the failures so far and continues the rollout.", *_PROCEEDING_STATES),
    **_define_control(
        "retry",
        "Retries failed nodes. Unless limited to a subdomain, this restarts from the first wave.",
        *_PROCEEDING_STATES,
    ),
    **_define_control(
        "abort",
        "For a policy, rolls nodes back to the stable revision, or in a subdomain to the revision "
        "that it ran before. For a job, skips the remaining nodes.",
        "aborted",
    ),
}
