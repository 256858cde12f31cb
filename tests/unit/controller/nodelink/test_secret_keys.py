"""Tests that an agent's secret encryption key is recorded with the certificate that endorses it."""

from pathlib import Path
from typing import Any

import pytest

from federation.events.aspects import AGENT_KEY
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.certificates import fingerprint
from souverix.trust.files import Credentials
from souverix.v1 import reconnect_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent


@pytest.fixture
def directory(tmp_path: Path, certificate_tree: CertificateTree) -> ControllerDirectory:
    return ControllerDirectory(tmp_path / "controller", certificate_tree, heartbeat_interval_s=0.5)


def pinned_key(controller: Controller) -> Any:
    return controller.body(ROOT, "nodes/n1", AGENT_KEY)


class AgentWithSecrets(ScriptedAgent):
    """An agent that presents a key for secret values."""

    encryption_key = reconnect_pb2.EncryptionKey()

    def proof(self, challenge: nodelink_pb2.ConnectResponse) -> nodelink_pb2.AgentProof:
        proof = super().proof(challenge)
        proof.encryption_key.CopyFrom(self.encryption_key)
        return proof


async def test_encryption_key_is_recorded_again_only_if_it_or_its_cas_changed(
    controller: Controller, own: Credentials
) -> None:
    recorded = []
    for public_key, certificates in (
        (b"1" * 32, [b"leaf", b"authority"]),
        (b"1" * 32, [b"renewed leaf", b"authority"]),
        (b"1" * 32, [b"renewed leaf", b"next authority"]),
        (b"2" * 32, [b"renewed leaf", b"next authority"]),
        (b"", []),
    ):
        agent = AgentWithSecrets(controller, shown=own)
        agent.encryption_key = reconnect_pb2.EncryptionKey(public_key=public_key, certificates=certificates)
        assert (await agent.handshake()).HasField("welcome")
        agent.disconnect()
        found = pinned_key(controller).encryption_key
        recorded.append((found.public_key[:1], *found.certificates))
    assert recorded == [
        (b"1", b"leaf", b"authority"),
        (b"1", b"leaf", b"authority"),
        (b"1", b"renewed leaf", b"next authority"),
        (b"2", b"renewed leaf", b"next authority"),
        (b"",),
    ]
    assert pinned_key(controller).certificate == fingerprint(own.leaf)


async def test_malformed_encryption_key_is_rejected(controller: Controller, own: Credentials) -> None:
    agent = AgentWithSecrets(controller, shown=own)
    agent.encryption_key = reconnect_pb2.EncryptionKey(public_key=b"short")
    answer = await agent.handshake()
    assert "encryption_key must be 32 bytes" in answer.goodbye.message
    assert pinned_key(controller) is None
