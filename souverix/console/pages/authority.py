"""The authority in a domain, and how it is handed over."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from souverix.client import AsyncClient
from souverix.console.actions import Offer, denial_reason
from souverix.console.view import View
from souverix.v1 import audit_pb2, domain_pb2

#: Decisions on a page.
PAGE_SIZE = 100


async def show_authority(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the master of record of a domain, all others that may believe to be it, and who could take over."""
    name = f"domains/{path['domain']}"
    request = domain_pb2.GetDomainRequest(name=name, view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    domain = (await client.call(request)).domain
    record = domain.authority.record
    disabled_reason = "this is the root, whose authority cannot be handed over"
    if record.parent:
        disabled_reason = await denial_reason(
            client, "DomainService/TransferAuthority", record.parent
        )
    above = await asyncio.gather(
        *(
            client.call(domain_pb2.GetDomainRequest(name=f"domains/{each}"))
            for each in reversed(domain.path)
            if each != domain.id
        )
    )
    # Only the controllers of the domain itself and of those above it can decide there.
    candidates = dict.fromkeys(
        each.authority.record.controller for each in (domain, *(found.domain for found in above))
    )
    master = record.next_master or record.master_of_record
    offers = {
        each: [
            Offer(action, disabled_reason) for action in ("transfer-authority", "force-transfer")
        ]
        for each in candidates
        if each and each != master
    }
    values = {
        "domain": domain,
        "record": record,
        "offers": offers,
        "disabled_reason": disabled_reason,
    }
    return View("authority", "Authority", values, tuple(domain.path))


async def list_decisions(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows what other controllers decided in a domain while its master of record could not be reached."""
    request = audit_pb2.ListAuditEntriesRequest(
        domain=path["domain"],
        reason="UNCONFIRMED",
        page_size=PAGE_SIZE,
        page_token=query.get("page", ""),
    )
    values = {"domain": path["domain"], "reply": await client.call(request)}
    # The controller reads old entries from its log, so it is not asked again every second.
    return View("decisions", "Decided alone", values, (path["domain"],), is_live=False)
