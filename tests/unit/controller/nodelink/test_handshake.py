"""Tests node enrollment during the handshake."""

from types import SimpleNamespace
from typing import Any

import pytest

from controller.nodelink.handshake import ConnectionRejected, OpenEnrollment
from controller.pki.signing import Ed25519Signer
from controller.scheduling.token_bucket import TokenBucket
from federation.events.aspects import GENESIS
from federation.state.state import FederationState
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.keys import Ed25519Verifier
from tests.support.fakes.memory_controller import ROOT, MemoryController, sign_test_genesis

HELLO = nodelink_pb2.AgentHello(node="n1")


def test_nodes_enroll_after_a_start_from_the_store() -> None:
    """Such a start loads the state from a separate copy, after the services have been created."""
    root = Ed25519Signer.generate()
    known = MemoryController("global-control", ROOT, root)
    known.submit(
        lambda p: p.write(
            ROOT,
            f"domains/{ROOT}",
            GENESIS,
            sign_test_genesis(root, "global-control", known.signer),
            principal="user:root",
        )
    )
    state = FederationState("global-control", Ed25519Verifier(), root.public_key)
    enrollment = OpenEnrollment(True, TokenBucket(10, 10, 0.0), state)
    journal: Any = SimpleNamespace(identity=SimpleNamespace(domain=ROOT, controller="global-control"), state=state)
    with pytest.raises(ConnectionRejected, match="until it has completed its first sync"):
        enrollment.check(journal, HELLO, 1.0)
    state.replace_with(known.state)
    assert enrollment.check(journal, HELLO, 1.0).domain == ROOT
    enrollment.lacks_autonomy = lambda: True
    with pytest.raises(ConnectionRejected, match="autonomy does not include can_operate_isolated"):
        enrollment.check(journal, HELLO, 1.0)
