"""What a person can do from the console. Each action makes writes of the API, in the name of this person."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from souverix.client import AsyncClient
from souverix.client.rollouts import undo_of
from souverix.v1 import (
    access_pb2,
    attention_pb2,
    command_pb2,
    conflict_pb2,
    domain_pb2,
    lifecycle_pb2,
    node_pb2,
    rollout_pb2,
)

#: How long a snoozed item stays away.
SNOOZE_S = 4 * 3600

#: Most nodes whose lifecycle one action changes. They are changed while the browser waits.
MAX_NODES = 1000

Form = Mapping[str, str]

#: Makes the writes of an action from the fields of its form. Raises `ValueError` and `ClientError`.
WriteBuilder = Callable[[AsyncClient, Form], Awaitable[Sequence[Any]]]


class Field(NamedTuple):
    """What the person can choose before an action is done."""

    name: str
    label: str
    #: Proposed value.
    value: str = ""
    #: Type of the input in HTML.
    kind: str = "text"


class Action(NamedTuple):
    """An action, as its button and its confirmation show it."""

    title: str
    #: What it does, for people who see it for the first time.
    description: str
    writes: WriteBuilder
    fields: tuple[Field, ...] = ()
    needs_reason: bool = False


class Offer(NamedTuple):
    """An action on a page."""

    action: str
    #: Why it is not possible now. Empty: it is.
    disabled_reason: str


async def denial_reason(client: AsyncClient, method: str, domain: str) -> str:
    """Returns why the person may not call a method in a domain, or an empty text.

    Unlike a dry run of the call, this leaves no refusal in the audit log, so that pages can ask again and again.
    """
    request = access_pb2.CheckAccessRequest(method=f"souverix.v1.{method}", domain=domain)
    return (await client.call(request)).reason


def _single_write(make: Callable[[Form], Any]) -> WriteBuilder:
    """For actions that need nothing but their form."""

    async def writes(client: AsyncClient, form: Form) -> Sequence[Any]:
        return [make(form)]

    return writes


def _control_rollout(action: rollout_pb2.RolloutAction) -> WriteBuilder:
    return _single_write(
        lambda form: rollout_pb2.ControlRolloutRequest(name=form["name"], action=action)
    )


def _approval(form: Form) -> rollout_pb2.ControlRolloutRequest:
    """The etag makes it an approval of the content that the page showed."""
    return rollout_pb2.ControlRolloutRequest(
        name=form["name"], action=rollout_pb2.ROLLOUT_ACTION_APPROVE, etag=form["etag"]
    )


async def _undo(client: AsyncClient, form: Form) -> Sequence[Any]:
    """Makes a rollout that undoes another one."""
    undone = (await client.call(rollout_pb2.GetRolloutRequest(name=form["name"]))).rollout
    others = await client.fetch_all(rollout_pb2.ListRolloutsRequest(domain=undone.domain))
    return [undo_of(undone, others.rollouts)]


def _command(make: Callable[[Form], command_pb2.Action]) -> WriteBuilder:
    """A command to one node, or to all that match a filter."""

    def request(form: Form) -> command_pb2.IssueCommandRequest:
        if "name" in form:
            targets = command_pb2.Targets(nodes=[form["name"].removeprefix("nodes/")])
        else:
            targets = command_pb2.Targets(
                domain=form["domain"], include_subtree=True, filter=form["filter"]
            )
        return command_pb2.IssueCommandRequest(targets=targets, action=make(form))

    return _single_write(request)


def _transition(
    transition: lifecycle_pb2.LifecycleTransition,
    detail: Callable[[Form], Mapping[str, Any]] = lambda form: {},
) -> WriteBuilder:
    """A step in the life of one node, or of all that match a filter."""

    async def writes(client: AsyncClient, form: Form) -> Sequence[Any]:
        names = [form["name"]] if "name" in form else await _matching_nodes(client, form)
        return [
            node_pb2.TransitionNodeRequest(name=name, transition=transition, **detail(form))
            for name in names
        ]

    return writes


async def _matching_nodes(client: AsyncClient, form: Form) -> list[str]:
    request = node_pb2.ListNodesRequest(
        domain=form["domain"], include_subtree=True, filter=form["filter"]
    )
    request.read_mask.paths.append("name")
    found = await client.fetch_all(request, MAX_NODES)
    if found.next_page_token:
        raise ValueError(
            f"{found.total_size:,} nodes match, and at most {MAX_NODES:,} can be changed here; narrow the filter, or"
            " use souverixctl set lifecycle"
        )
    if not found.nodes:
        raise ValueError("no node matches")
    return [node.name for node in found.nodes]


def _transfer(*, force: bool) -> WriteBuilder:
    return _single_write(
        lambda form: domain_pb2.TransferAuthorityRequest(
            domain=form["name"].removeprefix("domains/"), to_controller=form["to"], force=force
        )
    )


def _mark(state: attention_pb2.AttentionState, snooze_s: int = 0) -> WriteBuilder:
    def request(form: Form) -> attention_pb2.MarkAttentionItemRequest:
        marked = attention_pb2.MarkAttentionItemRequest(name=form["name"], state=state)
        if snooze_s:
            marked.snooze.FromSeconds(snooze_s)
        return marked

    return _single_write(request)


def _end_of_maintenance(form: Form) -> Mapping[str, Any]:
    return {"expire_time": datetime.now(UTC) + timedelta(hours=float(form["hours"]))}


ACTIONS = {
    "acknowledge": Action(
        "Acknowledge",
        "The item leaves the list, and comes back if the problem gets worse.",
        _mark(attention_pb2.ATTENTION_STATE_ACKNOWLEDGED),
        needs_reason=True,
    ),
    "snooze": Action(
        "Snooze",
        "The item comes back in 4 hours if the problem lasts.",
        _mark(attention_pb2.ATTENTION_STATE_SNOOZED, SNOOZE_S),
        needs_reason=True,
    ),
    "reopen": Action(
        "Open again",
        "The item is back in the list for everybody.",
        _mark(attention_pb2.ATTENTION_STATE_OPEN),
    ),
    "approve-rollout": Action(
        "Approve rollout",
        "It goes on as the page showed it, until it is edited. Those who have written it cannot approve it.",
        _single_write(_approval),
    ),
    "pause-rollout": Action(
        "Pause rollout",
        "No further node is updated. Updates that have begun are completed. Domains that are cut off do not learn of"
        " it, and continue with the slots that they have.",
        _control_rollout(rollout_pb2.ROLLOUT_ACTION_PAUSE),
    ),
    "resume-rollout": Action(
        "Resume rollout",
        "It continues where it was.",
        _control_rollout(rollout_pb2.ROLLOUT_ACTION_RESUME),
    ),
    "retry-rollout": Action(
        "Retry rollout",
        "Nodes that failed, are stuck or were skipped are tried again. It continues from the first wave.",
        _control_rollout(rollout_pb2.ROLLOUT_ACTION_RETRY),
    ),
    "abort-rollout": Action(
        "Abort rollout",
        "It ends for good. Nodes keep what they have.",
        _control_rollout(rollout_pb2.ROLLOUT_ACTION_ABORT),
    ),
    "undo-rollout": Action(
        "Undo rollout",
        "It is aborted. Another rollout gives its nodes back what they had before, with the same budget and times, but"
        " without waves and without a condition.",
        _undo,
    ),
    "restore-value": Action(
        "Restore this value",
        "This value replaces the one that won. Nodes get it like any other change.",
        _single_write(
            lambda form: conflict_pb2.RestoreConflictValueRequest(
                name=form["name"], controller=form["controller"], sequence=int(form["sequence"])
            )
        ),
    ),
    "transfer-authority": Action(
        "Hand over",
        "The present master of record releases the domain, and then the new one decides there.",
        _transfer(force=False),
    ),
    "force-transfer": Action(
        "Hand over at once",
        "The present master of record is not waited for, because it is lost. What it still writes loses to writes of"
        " the new one.",
        _transfer(force=True),
        needs_reason=True,
    ),
    "ping": Action(
        "Ping",
        "The agent answers. This tests the path to the node and back.",
        _command(lambda form: command_pb2.Action(ping=command_pb2.Ping())),
    ),
    "apply-desired-state": Action(
        "Apply desired state",
        "The node gets its desired version, configuration and policy now.",
        _command(
            lambda form: command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState())
        ),
    ),
    "restart": Action(
        "Restart",
        "The agent restarts, or one of the node's components.",
        _command(
            lambda form: command_pb2.Action(
                restart=command_pb2.Restart(component=form["component"])
            )
        ),
        (Field("component", "Component; empty for the agent"),),
    ),
    "cancel-command": Action(
        "Cancel command",
        "Nodes that do not have it yet do not get it. Others are asked to stop, and may still finish.",
        _single_write(lambda form: command_pb2.CancelCommandRequest(name=form["name"])),
    ),
    "enter-maintenance": Action(
        "Enter maintenance",
        "People work on the node. It keeps what it has, and needs no attention until the time is over.",
        _transition(lifecycle_pb2.LIFECYCLE_TRANSITION_ENTER_MAINTENANCE, _end_of_maintenance),
        (Field("hours", "Hours until it ends by itself", "4", "number"),),
    ),
    "leave-maintenance": Action(
        "End maintenance",
        "The node is in service again.",
        _transition(lifecycle_pb2.LIFECYCLE_TRANSITION_LEAVE_MAINTENANCE),
    ),
    "quarantine": Action(
        "Quarantine",
        "The node is isolated until a person releases it. It gets no changes, and takes only commands that read.",
        _transition(
            lifecycle_pb2.LIFECYCLE_TRANSITION_QUARANTINE,
            lambda form: {"exit_condition": form["exit_condition"]},
        ),
        (Field("exit_condition", "Condition for its release", "somebody has checked the node"),),
        needs_reason=True,
    ),
    "release-from-quarantine": Action(
        "Release from quarantine",
        "The node is in service again, and gets its desired state.",
        _transition(lifecycle_pb2.LIFECYCLE_TRANSITION_RELEASE_FROM_QUARANTINE),
        needs_reason=True,
    ),
}

#: Commands to nodes.
COMMANDS = ("ping", "apply-desired-state", "restart")

#: Steps in the life of a node. They have the names of the API's transitions.
TRANSITIONS = ("enter-maintenance", "leave-maintenance", "quarantine", "release-from-quarantine")
