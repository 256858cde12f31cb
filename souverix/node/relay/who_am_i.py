"""A relay's answer to the `doctor` of a node behind it. It tells only what the relay itself knows."""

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
    """Returns the handler of AccessService.WhoAmI, the only method of that service that a relay has."""

    async def who_am_i(_: bytes, context: Any) -> access_pb2.WhoAmIResponse:
        answer = access_pb2.WhoAmIResponse(clock=datetime.now(UTC))
        if certificate is not None:
            if problem := certificate.check_agent(context):
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, problem)
            leaf = parse_pem(context.auth_context()["x509_pem_cert"][0])[0]
            answer.principal = certificate_identity(leaf).principal
        if upstream.session is None:
            answer.link.rejection = (
                f"the relay {upstream.relay} has no link to its controller: run doctor on its host"
            )
        return answer

    handler: Any = grpc.unary_unary_rpc_method_handler(
        who_am_i, response_serializer=access_pb2.WhoAmIResponse.SerializeToString
    )
    return grpc.method_handlers_generic_handler("souverix.v1.AccessService", {"WhoAmI": handler})
