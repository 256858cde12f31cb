"""Makes a fleet's agents greet their controller like those of an earlier release."""

import pytest

from souverix.agent.v1.nodelink_pb2 import AgentHello
from souverix.node.link.authentication import Authenticator


def omit_from_hello(patch: pytest.MonkeyPatch, field: str) -> None:
    """Clears a field of every later hello, before the agent remembers that hello for its proof."""
    add_exchange_key = Authenticator.add_exchange_key

    def finish_hello(authenticator: Authenticator, hello: AgentHello) -> None:
        hello.ClearField(field)
        add_exchange_key(authenticator, hello)

    patch.setattr(Authenticator, "add_exchange_key", finish_hello)
