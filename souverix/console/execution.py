"""Executes an action, or makes a dry run of it, and counts the nodes that it changes."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from souverix.client import AsyncClient, Refused
from souverix.client.rollouts import action_warnings, plan_of
from souverix.console.actions import Action, Form
from souverix.v1 import command_pb2, conflict_pb2, node_pb2, rollout_pb2

#: Writes at the same time. The controller puts them into shared commits.
MAX_CONCURRENT_WRITES = 32


class Outcome(NamedTuple):
    """What the writes of an action did, or would do."""

    #: The reply to each write that was not refused.
    replies: Sequence[Any]
    #: Ids of the nodes for which the others were refused, by reason.
    refused: dict[str, list[str]]
    is_done: bool
    #: What people should know before they confirm it.
    warnings: Sequence[str] = ()

    @property
    def node_count(self) -> int:
        """The number of nodes that get a command or change their lifecycle."""
        return sum(
            reply.command.target_count if isinstance(reply, command_pb2.IssueCommandResponse) else 1
            for reply in self.replies
        )

    @property
    def forecasts(self) -> list[command_pb2.TargetForecast]:
        """What would become of a command, by domain."""
        return [each for reply in self.replies for each in getattr(reply, "forecasts", ())]

    @property
    def domains(self) -> Counter[str]:
        """Nodes that change their lifecycle, by domain."""
        return Counter(
            reply.node.domain
            for reply in self.replies
            if isinstance(reply, node_pb2.TransitionNodeResponse)
        )

    @property
    def conflict(self) -> conflict_pb2.Conflict | None:
        """The conflict of which a value is restored."""
        for reply in self.replies:
            if isinstance(reply, conflict_pb2.RestoreConflictValueResponse):
                return reply.conflict
        return None

    @property
    def page(self) -> str:
        """The page that shows what comes of it. Empty: there is none."""
        for reply in self.replies:
            if isinstance(reply, command_pb2.IssueCommandResponse):
                return f"/{reply.command.name}"
            if isinstance(reply, rollout_pb2.CreateRolloutResponse):
                return f"/{reply.rollout.name}"
        return ""


async def execute(
    client: AsyncClient, action: Action, form: Form, *, is_confirmed: bool
) -> Outcome:
    """Tries an action, and does it if the person has confirmed it for as many nodes as there are now.

    Raises `ValueError` for a wrong form, and `ClientError` if nothing of it is possible.
    """
    proposed = {field.name: field.value for field in action.fields}
    try:
        writes = await action.writes(client, {**proposed, **form})
    except KeyError as error:
        raise ValueError(f"the address has no {error}") from error
    # Some writes need a reason. The person is asked for it together with the confirmation.
    expected = await _send_writes(client, writes, "not confirmed yet", dry_run=True)
    count = str(expected.node_count)
    if not is_confirmed or form.get("node_count", count) != count:
        return expected._replace(warnings=await _warnings(client, writes[0]))
    return await _send_writes(client, writes, form.get("reason", ""), dry_run=False)


async def _warnings(client: AsyncClient, write: Any) -> Sequence[str]:
    """Returns where the write of a rollout would not have the effect that people expect. Raises `ClientError`."""
    if isinstance(write, rollout_pb2.CreateRolloutRequest):
        return (await client.call(plan_of(write))).warnings
    if isinstance(write, rollout_pb2.ControlRolloutRequest):
        request = rollout_pb2.ExplainRolloutRequest(name=write.name, page_size=1)
        return action_warnings(write.action, await client.call(request))
    return ()


async def _send_writes(
    client: AsyncClient, writes: Sequence[Any], reason: str, *, dry_run: bool
) -> Outcome:
    """Sends all writes; with `dry_run`, the controller only checks them. Raises `ClientError` if none is possible."""
    limit = asyncio.Semaphore(MAX_CONCURRENT_WRITES)
    refusals: list[tuple[Any, Refused]] = []

    async def send(write: Any) -> Any:
        write.validate_only = dry_run
        if "reason" in write.DESCRIPTOR.fields_by_name:
            write.reason = reason
        async with limit:
            try:
                return await client.call(write)
            except Refused as error:
                refusals.append((write, error))

    replies = list(filter(None, await asyncio.gather(*map(send, writes))))
    if not replies:
        raise refusals[0][1]
    refused: dict[str, list[str]] = defaultdict(list)
    for write, refusal in refusals:
        refused[refusal.message].append(write.name.removeprefix("nodes/"))
    return Outcome(replies, refused, is_done=not dry_run)
