"""Everything that needs attention, and conflicts between domains."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from google.protobuf.json_format import MessageToDict

from souverix.client import AsyncClient
from souverix.console.display import parse_time
from souverix.console.view import View
from souverix.v1 import attention_pb2, conflict_pb2

#: Entries on a page.
PAGE_SIZE = 100

#: States of items that somebody has put aside.
MARKED = (attention_pb2.ATTENTION_STATE_ACKNOWLEDGED, attention_pb2.ATTENTION_STATE_SNOOZED)


async def list_items(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows what needs attention in a domain and below, the most urgent first, and then what was put aside."""
    past = parse_time(query.get("at", ""))
    reply, marked = await asyncio.gather(*(
        client.call(
            attention_pb2.ListAttentionItemsRequest(
                domain=path["domain"],
                include_subtree=True,
                states=states,
                page_size=PAGE_SIZE,
                as_of_time=past,
            )
        )
        for states in ([attention_pb2.ATTENTION_STATE_OPEN], MARKED)
    ))  # fmt: skip
    values = {"reply": reply, "marked": marked, "past": past}
    return View("attention", "Needs attention", values, (path["domain"],))


async def list_conflicts(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the open conflicts of a domain, with all values side by side."""
    past = parse_time(query.get("at", ""))
    request = conflict_pb2.ListConflictsRequest(
        domain=path["domain"],
        states=[conflict_pb2.CONFLICT_STATE_OPEN],
        page_size=PAGE_SIZE,
        as_of_time=past,
    )
    reply = await client.call(request)
    conflicts = [
        (conflict, [(value, MessageToDict(value.value)) for value in conflict.values])
        for conflict in reply.conflicts
    ]
    values = {"conflicts": conflicts, "past": past}
    return View("conflicts", "Conflicts", values, (path["domain"],))
