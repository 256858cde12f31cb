"""Finds out whether a domain may have a payload. A payload from above has its owners there, so the parent is asked."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

from controller.fleet.supply.content_rights import can_access_content
from controller.replica.owners import ContentClaim, OwnerIndex
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from souverix.payloads.errors import PayloadAbsent, PayloadError, PayloadUnavailable
from souverix.tasks import spawn
from souverix.v1 import payload_pb2

#: Asks the parent for the owners of a payload. Raises `PayloadError`.
AskParent = Callable[[str], Awaitable[payload_pb2.GetPayloadOwnersResponse]]

#: Maximum number of concurrent queries to the parent. Each opens a connection.
MAX_QUERIES = 16


class PayloadRights:
    """The rights at one replica. The root has no `ask_parent`."""

    def __init__(
        self, replica: Replica, owners: OwnerIndex, ask_parent: AskParent | None = None
    ) -> None:
        self.owners = owners
        #: Digests of the payloads that every domain below may have: packs of advisories.
        self.public: set[str] = set()
        self._state = replica.state
        self._own_domain = replica.config.controller.domain
        self._ask_parent = ask_parent
        self._queries: dict[str, asyncio.Task[str]] = {}

    async def allows(self, readers: Collection[str], digest: str) -> bool:
        """Tells whether one of some domains may have a payload, by what is known here. Raises `OSError`."""
        if digest in self.public:
            return True
        owners = await self.owners.of(digest)
        return can_access_content(self._state, self._own_domain, readers, digest, owners)

    async def check(self, readers: Collection[str], digest: str) -> None:
        """Raises `PayloadError` unless one of some domains may have a payload; and `OSError`.

        The error does not tell whether the payload exists for others.
        """
        if await self.allows(readers, digest):
            return
        problem = await self.learn(digest)
        if await self.allows(readers, digest):
            return
        if problem:
            raise PayloadUnavailable(problem)
        table = self._state.authority
        domain = min(readers, key=lambda each: len(table.path_of(each) or ()))
        raise PayloadAbsent(
            f"{digest} was not uploaded here or above for domain {domain}, and no domain above that has it declares "
            f"it: souverixctl create payload FILE --domain {domain}"
        )

    async def owners_within(self, domain: str, digest: str) -> list[str]:
        """Returns the owners of a payload in a subtree, as known here. Raises `OSError`."""
        within = self._state.authority.is_within
        return sorted(owner for owner in await self.owners.of(digest) if within(owner, domain))

    async def learn(self, digest: str) -> str:
        """Records the owners that the controllers above know. Returns why some may be missing, or an empty text."""
        if self._ask_parent is None:
            return ""
        query = self._queries.get(digest)
        if query is None:
            if len(self._queries) >= MAX_QUERIES:
                return f"the parent is asked about {MAX_QUERIES} payloads, as many as possible"
            query = spawn(self._ask(self._ask_parent, digest), on_failure=None)
            self._queries[digest] = query
        return await asyncio.shield(query)

    async def stop(self) -> None:
        """Cancels the queries to the parent."""
        await cancel_and_wait(*self._queries.values())

    async def _ask(self, ask_parent: AskParent, digest: str) -> str:
        try:
            reply = await ask_parent(digest)
            await self.owners.add(ContentClaim(domain, digest) for domain in reply.domains)
        except (PayloadError, OSError) as error:
            return str(error)
        finally:
            del self._queries[digest]
        return reply.problem
