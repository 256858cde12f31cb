"""Tokens for replicas."""

from contextlib import aclosing
from io import BytesIO
from typing import Any
from unittest.mock import AsyncMock

import pytest

from controller.errors.exceptions import ServiceError
from controller.features.enrollment import replicas as admitting
from controller.features.enrollment.listener import EnrollmentListener
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.replica import data_levels
from federation.errors import VersionSkew
from souverix.agent.v1 import join_pb2
from souverix.formats.backup.layout import FILES, TRUST_BUNDLE
from souverix.formats.backup.reader import BackupReader
from souverix.trust.keys import EncryptionKey
from souverix.v1 import enrollment_pb2
from souverix.v1.trust_pb2 import TrustBundle
from souverix.version import FEATURE_LEVEL
from tests.process.controller.replicas.replicated import Replicas
from tests.unit.controller.harness import as_caller
from tests.unit.controller.single_controllers import expect_rpc_error


async def token_for(replicas: Replicas, name: str) -> Any:
    spec: Any = {"kind": enrollment_pb2.ENROLLMENT_KIND_REPLICA, "name": name}
    return await replicas.stubs["r1"].CreateJoinToken(enrollment_pb2.CreateJoinTokenRequest(spec=spec))


def request_with(token: Any, host: str) -> join_pb2.JoinReplicaRequest:
    key = EncryptionKey.generate().public_key().public_bytes_raw()
    return join_pb2.JoinReplicaRequest(
        token=token.secret, recipient_public_key=key, host=host, port=1, enrollment_port=2, member_port=3
    )


def join(replicas: Replicas, request: join_pb2.JoinReplicaRequest) -> Any:
    return replicas.hosts["r1"].get(EnrollmentListener).service.join_replica(request, as_caller())


async def count_streamed_bytes(replies: Any) -> int:
    return sum([len(reply.data) async for reply in replies])


async def test_join_can_be_retried_until_the_token_is_revoked(replicas: Replicas) -> None:
    token = await token_for(replicas, "r2")
    request = request_with(token, "127.0.0.2")
    assert await count_streamed_bytes(join(replicas, request))
    for taken in ("r1", "r2"):
        assert f"delete replica {taken}" in (await expect_rpc_error(token_for(replicas, taken))).message
    async with aclosing(join(replicas, request)) as repeated:
        await anext(repeated)
        revoke = enrollment_pb2.RevokeJoinTokenRequest(name=token.token.name)
        await replicas.stubs["r1"].RevokeJoinToken(revoke)
        for replies in (repeated, join(replicas, request)):
            with pytest.raises(EnrollmentRejected, match="has been revoked"):
                await count_streamed_bytes(replies)


async def test_used_token_returns_no_keys_after_its_creator_loses_the_role(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = request_with(await token_for(replicas, "r2"), "127.0.0.2")
    assert await count_streamed_bytes(join(replicas, request))
    monkeypatch.setattr(replicas.hosts["r1"].replica.authorizer, "allows", lambda *_: False)
    with pytest.raises(EnrollmentRejected, match="no longer has the fleet-admin role"):
        await count_streamed_bytes(join(replicas, request))


async def test_a_replica_joins_only_under_data_that_it_can_apply(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = request_with(await token_for(replicas, "r2"), "127.0.0.2")  # Release 0.1.0 sends no build.
    monkeypatch.setattr(data_levels, "find_data_level", AsyncMock(return_value=FEATURE_LEVEL))
    with pytest.raises(VersionSkew, match=f"requires feature level {FEATURE_LEVEL}"):
        await count_streamed_bytes(join(replicas, request))

    request.build.feature_level = FEATURE_LEVEL
    assert await count_streamed_bytes(join(replicas, request))


async def test_join_response_includes_the_trust_bundle(replicas: Replicas, monkeypatch: pytest.MonkeyPatch) -> None:
    bundle, key = TrustBundle(roots=[b"new"]), EncryptionKey.generate()
    request = request_with(await token_for(replicas, "r2"), "127.0.0.2")
    request.recipient_public_key = key.public_key().public_bytes_raw()
    monkeypatch.setattr(replicas.hosts["r1"].authenticator, "trust_bundle", lambda: bundle)
    answer = BytesIO(b"".join([reply.data async for reply in join(replicas, request)]))
    files = {member.name: member.content(1 << 20) for member in BackupReader(answer, key).members()}
    assert files[f"{FILES}{TRUST_BUNDLE}"] == bundle.SerializeToString()


async def test_slow_reader_loses_its_join_slot(replicas: Replicas, monkeypatch: pytest.MonkeyPatch) -> None:
    slow = request_with(await token_for(replicas, "r2"), "127.0.0.2")
    other = request_with(await token_for(replicas, "r3"), "127.0.0.3")
    async with aclosing(join(replicas, slow)) as replies:
        await anext(replies)
        with pytest.raises(ServiceError, match="another replica is joining"):
            await count_streamed_bytes(join(replicas, other))
    with monkeypatch.context() as patched:
        patched.setattr(admitting, "MAX_LAG_S", 0)
        replies = join(replicas, slow)
        await anext(replies)
    assert await count_streamed_bytes(join(replicas, other))
    with pytest.raises(ServiceError, match="too slowly"):
        await count_streamed_bytes(replies)
