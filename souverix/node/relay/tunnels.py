"""Forwards tunnels between a relay's agents and the controller. Only the controller can request a tunnel."""

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator
from functools import partial
from typing import Any

from grpc import StatusCode

from souverix.agent.v1 import tunnel_link_pb2, tunnel_link_pb2_grpc
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.uplink import Uplink
from souverix.node.tunnels.server import MAX_ATTACHED
from souverix.tasks import spawn
from souverix.tunnels.frames import TunnelError
from souverix.tunnels.hop import MAX_TUNNELS, Hop, ServedStream, read_first_request


class RelayTunnels(tunnel_link_pb2_grpc.TunnelLinkServiceServicer):
    """Attaches to a tunnel at the controller on behalf of each agent that attaches at the relay."""

    def __init__(self, relay: str, uplink: Uplink, certificate: AgentCertificate | None) -> None:
        self._relay, self._uplink, self._certificate = relay, uplink, certificate
        self._open_tunnel_counts = Counter[str]()

    async def AttachTunnel(  # noqa: N802 gRPC method name
        self, requests: AsyncIterator[tunnel_link_pb2.AttachTunnelRequest], context: Any
    ) -> AsyncGenerator[tunnel_link_pb2.AttachTunnelResponse]:
        """Serves one tunnel. The controller validates the tunnel ID."""
        try:
            first = await read_first_request(requests)
            self._check_allowed(first.node, context)
        except TunnelError as error:
            await context.abort(error.code, str(error))
        node = first.node
        downstream = ServedStream(requests, f"relay {self._relay} lost its connection to {node}")
        task = spawn(self._uplink.attach(node, first.id, partial(Hop().run, downstream=downstream)), on_failure=None)
        self._open_tunnel_counts[node] += 1
        task.add_done_callback(lambda _: self._on_closed(node, downstream))
        # The task outlives this RPC, so that it can notify the controller if the agent disconnects.
        async for response in downstream.responses(tunnel_link_pb2.AttachTunnelResponse):
            yield response

    def _check_allowed(self, node: str, context: Any) -> None:
        if problem := self._certificate and self._certificate.check_agent(context, node):
            raise TunnelError(problem, StatusCode.PERMISSION_DENIED)
        if self._open_tunnel_counts.total() >= MAX_TUNNELS or self._open_tunnel_counts[node] >= MAX_ATTACHED:
            raise TunnelError("the relay has too many open tunnels", StatusCode.RESOURCE_EXHAUSTED)

    def _on_closed(self, node: str, downstream: ServedStream) -> None:
        downstream.close()
        self._open_tunnel_counts -= Counter([node])
