"""The page that lists the controller's replicas."""

import asyncio
from collections.abc import Mapping

from souverix.client import AsyncClient
from souverix.console.pages.domains import get_site
from souverix.console.view import PageView
from souverix.formatting import format_fault_tolerance
from souverix.v1 import replica_pb2


async def show_replicas(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Shows the liveness of each replica and etcd endpoint, and the remaining fault tolerance."""
    site, reply = await asyncio.gather(get_site(client), client.call(replica_pb2.ListReplicasRequest()))
    tolerance = reply.fault_tolerance if reply.HasField("fault_tolerance") else None
    values = {"reply": reply, "tolerance": format_fault_tolerance(tolerance)}
    return PageView("replicas", "Replicas", values, site.home_domain)
