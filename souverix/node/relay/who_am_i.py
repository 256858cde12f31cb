"""Answers WhoAmI requests from `doctor` on nodes behind a relay, using only the relay's local state."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import grpc

from souverix.node.link.certificates import AgentCertificate
from souverix.node.relay.upstream import Upstream
from souverix.trust.certificates import certificate_identity, parse_pem
from souverix.v1 import access_pb2


def who_am_i_handler(
    upstream: Upstream, certificate: AgentCertificate | None
) -> grpc.GenericRpcHandler:
    """Returns the handler for WhoAmI, the only AccessService method that a relay implements."""

    async def who_am_i(_: bytes, context: Any) -> access_pb2.WhoAmIResponse:
        response = access_pb2.WhoAmIResponse(clock=datetime.now(UTC))
        if certificate is not None:
            if problem := certificate.check_agent(context):
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, problem)
            leaf = parse_pem(context.auth_context()["x509_pem_cert"][0])[0]
            response.principal = certificate_identity(leaf).principal
        if upstream.session is None:
            response.link.rejection = (
                f"relay {upstream.relay} is not connected to its controller; run `souverix-node "
                "doctor` on the relay's host"
            )
        return response

    handler: Any = grpc.unary_unary_rpc_method_handler(
        who_am_i, response_serializer=access_pb2.WhoAmIResponse.SerializeToString
    )
    return grpc.method_handlers_generic_handler("souverix.v1.AccessService", {"WhoAmI": handler})
