"""Who decides in a domain, and how it is handed over."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from souverix.client import AsyncClient, BadInput
from souverix.console.forms.action import Action, Outcome, Panel, denial_reason
from souverix.console.forms.effects import read_until
from souverix.console.lists import Columns, sliced
from souverix.console.view import View
from souverix.v1 import domain_pb2

_COLUMNS: Columns = {
    "Domain": lambda each: each.id,
    "Who decides": lambda each: each.authority.record.master_of_record,
    "Takes over": lambda each: each.authority.record.next_master,
    "Not heard since": lambda each: each.unreachable_since_time,
}


async def show_authority(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the master of record of a domain and of those directly below, and who could take over."""
    name = path["domain"]
    found, listed = await asyncio.gather(
        client.call(
            domain_pb2.GetDomainRequest(name=f"domains/{name}", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
        ),
        client.fetch_all(domain_pb2.ListDomainsRequest(domain=name)),
    )
    domain = found.domain
    above = [
        await _read(client, each)
        for each in reversed(domain.path[:-1])
        if not await denial_reason(client, "DomainService/GetDomain", each)
    ]
    # Only the controllers of the domain itself and of those above it can decide there.
    controllers = (each.authority.record.controller for each in (domain, *above))
    below = sorted(
        (each for each in listed.domains if each.id != name),
        key=lambda e: (not e.authority.record.next_master, not e.unreachable_since_time.seconds),
    )
    values = {
        "domain": domain,
        "controllers": dict.fromkeys(filter(None, controllers)),
        "blocker": await _blocker(client, domain, above),
        "below": sliced(below, query, _COLUMNS),
    }
    return View("authority", "Who decides", values, (domain.id,))


async def _blocker(
    client: AsyncClient, domain: domain_pb2.Domain, above: Sequence[domain_pb2.Domain]
) -> str:
    """Returns why the person cannot hand a domain over from here, or an empty text."""
    if not domain.parent:
        return "The topmost domain cannot be handed over."
    if await denial_reason(client, "DomainService/TransferAuthority", domain.parent):
        return f"Only an administrator of {domain.parent} can hand {domain.id} over."
    master = above[0].authority.record.master_of_record if above else None
    if master and master in map(_lost_controller, above):
        return f"Only {master} can hand {domain.id} over, and it cannot be reached now."
    return ""


async def _read(client: AsyncClient, domain: str) -> domain_pb2.Domain:
    return (await client.call(domain_pb2.GetDomainRequest(name=f"domains/{domain}"))).domain


def _lost_controller(domain: domain_pb2.Domain) -> str:
    return domain.authority.record.controller if domain.unreachable_since_time.seconds else ""


async def _parties(client: AsyncClient, outcome: Outcome) -> Mapping[str, Any]:
    domain = await _read(client, outcome.request.domain)
    return {"giver": domain.authority.record.master_of_record, "lost": _lost_controller(domain)}


async def _keeper(client: AsyncClient, outcome: Outcome) -> Mapping[str, Any]:
    """Raises `BadInput` if the command would begin a hand-over, in place of cancelling one."""
    parties = await _parties(client, outcome)
    if parties["giver"] != outcome.request.to_controller:
        raise BadInput(f"there is no such hand-over to cancel: {parties['giver']} decides now")
    return parties


async def _result(client: AsyncClient, outcome: Outcome) -> str:
    record, receiver = outcome.reply.domain.authority.record, outcome.request.to_controller
    if record.next_master:
        _, is_complete = await read_until(
            client,
            domain_pb2.GetDomainRequest(name=f"domains/{record.domain}"),
            lambda reply: reply.domain.authority.record.master_of_record == receiver,
        )
        if not is_complete:
            return f"The hand-over to {receiver} waits until {record.master_of_record} has released {record.domain}."
    return f"The hand-over is complete: {receiver} decides in {record.domain}."


async def _cancelled(client: AsyncClient, outcome: Outcome) -> str:
    return f"The hand-over is cancelled: {outcome.request.to_controller} decides in {outcome.request.domain}."


_HAND_OVER = Action(
    "Hand over",
    "Another controller will decide about the nodes and policies of this domain. Nodes stay connected where they are.",
    "federation transfer-authority {domain} --to {to}",
    preview=Panel("hand-over", _parties),
    notice=_result,
)

ACTIONS = {
    "transfer-authority": _HAND_OVER,
    "force-transfer": _HAND_OVER._replace(
        title="Hand over at once",
        description="The controller that decides now is lost, and is not waited for. What it still writes loses to"
        " the writes of the new one.",
        command=f"{_HAND_OVER.command} --force",
        needs_reason=True,
    ),
    "cancel-transfer": _HAND_OVER._replace(
        title="Cancel the hand-over",
        description="The controller that decides now keeps the domain.",
        preview=Panel("hand-over", _keeper),
        notice=_cancelled,
    ),
}
