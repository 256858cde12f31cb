"""A second replica that copies only on demand."""

from controller.content.content_feed import ContentFeed
from souverix.internal.v1.content_pb2 import GetAdditionsRequest, GetAdditionsResponse


class ManualFollower:
    """The replica r2, which the leader waits for from now on."""

    def __init__(self, added: ContentFeed) -> None:
        self._added = added
        self._request = GetAdditionsRequest(replica="r2", has_index=True)
        added.set_followers(["r2"])

    async def ask(self) -> GetAdditionsResponse:
        """Confirms the last reply, and gets the next one."""
        reply = await self._added.poll(self._request)
        self._request.epoch, self._request.position = reply.epoch, reply.position
        return reply

    async def copy_all(self) -> None:
        """Gets and confirms all additions."""
        while (await self.ask()).items:
            pass
