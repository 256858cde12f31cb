"""The replicas of the console's controller."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from souverix.client import AsyncClient
from souverix.console.pages.domains import site_of
from souverix.console.view import View
from souverix.formatting import format_availability
from souverix.v1 import replica_pb2


async def show_replicas(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the liveness of each replica and etcd endpoint, and the remaining fault tolerance."""
    site, reply = await asyncio.gather(
        site_of(client), client.call(replica_pb2.ListReplicasRequest())
    )
    values = {"reply": reply, "summary": format_availability(reply)}
    return View("replicas", "Replicas", values, (site.home_domain,))
