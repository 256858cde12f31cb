"""Signs the leader's fence, and detects a log rollback from the fences that agents report.

Example: a leader with fencing token 7 serves an agent, and its disk is then rolled back. The next election yields token
5, which the agent rejects. The agent's hello contains the fence with token 7 and the controller's signature, which
proves the rollback. The controller starts a new incarnation, whose fences are higher than all earlier ones.

Invariant: a node cannot start a new incarnation, and thus recovery mode, unless the log was rolled back.

- Only the active signing key counts, because a former key may have been stolen.
- A fence counts only while it is higher than the leader's own, so replaying it has no effect.
- The store must confirm the leadership, because a paused leader can be shown the fence of its successor.
- The placement epoch is neither signed nor compared, because a revocation can lower it without a rollback.
"""

import asyncio
from contextlib import suppress

from controller.errors.exceptions import JournalClosed
from controller.eventlog.errors import LogError
from controller.eventlog.port import Leadership
from controller.nodelink.handshake import ConnectionRejected
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from federation.errors import PeerError, WrongState
from federation.events.incarnations import is_valid_incarnation
from souverix.agent.v1.nodelink_pb2 import LINK_END_BUSY, AgentHello, Fence

#: Retry delay for an agent that has revealed a rollback. The replica reopens its log in the meantime.
ROLLBACK_RETRY_S = 1.0

#: An empty metadata record, which only the current leader can write.
_LEADERSHIP_PROBE = "leadership-probe"


def build_fence_message(domain: str, fence: Fence) -> bytes:
    """Returns the bytes that the controller of `domain` signs for a fence."""
    fields = f"{domain}/{fence.controller}/{fence.incarnation}/{fence.fencing_token}"
    return b"souverix.fence.v1\0" + fields.encode()


class FenceGuard:
    """Signs one replica's fences, and starts a new incarnation when an agent returns a higher fence."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._domain = replica.config.controller.domain
        #: The next hello whose fence proves a rollback. Further agents repeat theirs when they redial.
        self._evidence: asyncio.Queue[AgentHello] = asyncio.Queue(maxsize=1)

    def sign(self, fence: Fence) -> bytes:
        """Returns the controller's signature for one of its fences."""
        return self._replica.signer.sign(build_fence_message(self._domain, fence))

    def check(self, journal: Journal, hello: AgentHello) -> None:
        """Raises `ConnectionRejected`, and schedules a new incarnation, if the agent's fence proves a rollback.

        The fence authenticates itself, so it also counts if the rollback has erased the node.
        """
        if self._proves_rollback(journal, hello.highest_fence):
            with suppress(asyncio.QueueFull):
                self._evidence.put_nowait(hello)
            message = "the agent has seen a later leader of this controller; checking for an event log rollback"
            raise ConnectionRejected(LINK_END_BUSY, message, ROLLBACK_RETRY_S)

    async def run(self, journal: Journal) -> None:
        """Handles rollbacks during a leadership term. This is a separate task, so that no agent can cancel it."""
        replica = self._replica
        while True:
            hello = await self._evidence.get()
            fence = hello.highest_fence
            if self._proves_rollback(journal, fence):  # The hello may date from an earlier term.
                # After a failure, the agent's next hello causes a retry.
                with suppress(JournalClosed, LogError, PeerError, WrongState):
                    leadership = Leadership(journal.fencing_token)
                    await replica.log.put_record(leadership, _LEADERSHIP_PROBE, b"")
                    await replica.handle_log_rollback(fence.incarnation, f"node:{hello.node}")

    def _proves_rollback(self, journal: Journal, fence: Fence) -> bool:
        replica, (controller, incarnation) = self._replica, journal.identity.origin
        return (
            fence.controller == controller
            and (fence.incarnation, fence.fencing_token) > (incarnation, journal.fencing_token)
            and is_valid_incarnation(fence.incarnation)
            and replica.verifier.verify(
                replica.signer.public_key, build_fence_message(self._domain, fence), fence.signature
            )
        )
