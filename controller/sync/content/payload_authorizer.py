"""Authorizes a domain's access to a payload, querying the parent for the owners of payloads uploaded upstream."""

import asyncio
from collections.abc import Awaitable, Callable, Collection

from controller.content.owners import ContentClaim, OwnerIndex
from controller.fleet.supply.content_access import can_access_content
from controller.replica.replica import Replica
from controller.scheduling.tasks import cancel_and_wait
from souverix.internal.v1 import payload_owners_pb2
from souverix.payloads.errors import PayloadError, PayloadNotFound, PayloadUnavailable
from souverix.tasks import spawn

#: Asks the parent for the owners of a payload. Raises `PayloadError`.
OwnerQuery = Callable[[str], Awaitable[payload_owners_pb2.GetPayloadOwnersResponse]]

#: Maximum number of concurrent queries to the parent. Each opens a connection.
MAX_QUERIES = 16


class PayloadAuthorizer:
    """Checks payload access at one replica. `ask_parent` is None at the root controller."""

    def __init__(self, replica: Replica, owners: OwnerIndex, ask_parent: OwnerQuery | None = None) -> None:
        self.owners = owners
        #: Digests of the payloads that all downstream domains may read (advisory packs).
        self.public: set[str] = set()
        self._state = replica.state
        self._own_domain = replica.config.controller.domain
        self._ask_parent = ask_parent
        self._queries: dict[str, asyncio.Task[str]] = {}

    async def is_allowed(self, readers: Collection[str], digest: str) -> bool:
        """Returns whether any domain in `readers` may read a payload, based on local records. Raises `OSError`."""
        if digest in self.public:
            return True
        owners = await self.owners.find_owning_domains(digest)
        return can_access_content(self._state, self._own_domain, readers, digest, owners)

    async def require_access(self, readers: Collection[str], digest: str) -> None:
        """Raises `PayloadError` unless a domain in `readers` may read the payload. Also raises `OSError`.

        The error does not reveal whether the payload exists for other domains.
        """
        if await self.is_allowed(readers, digest):
            return
        query_error = await self.fetch_upstream_owners(digest)
        if await self.is_allowed(readers, digest):
            return
        if query_error:
            raise PayloadUnavailable(query_error)
        authority_table = self._state.authority
        domain = min(readers, key=lambda reader: len(authority_table.get_path(reader) or ()))
        raise PayloadNotFound(
            f"payload {digest} has not been uploaded for domain {domain}, and no ancestor domain "
            f"shares it through an artifact; run `souverixctl create payload FILE --domain {domain}`"
        )

    async def owners_within(self, domain: str, digest: str) -> list[str]:
        """Returns the locally known owners of a payload in the subtree of `domain`. Raises `OSError`."""
        is_within = self._state.authority.is_within
        return sorted(owner for owner in await self.owners.find_owning_domains(digest) if is_within(owner, domain))

    async def fetch_upstream_owners(self, digest: str) -> str:
        """Asks the parent which domains own a payload, and stores the result. Returns an error message, or "" on
        success.
        """
        if self._ask_parent is None:
            return ""
        query = self._queries.get(digest)
        if query is None:
            if len(self._queries) >= MAX_QUERIES:
                return f"too many concurrent payload ownership queries to the parent (limit {MAX_QUERIES}); retry later"
            query = spawn(self._query_parent(self._ask_parent, digest), on_failure=None)
            self._queries[digest] = query
        return await asyncio.shield(query)

    async def stop(self) -> None:
        """Cancels the queries to the parent."""
        await cancel_and_wait(*self._queries.values())

    async def _query_parent(self, ask_parent: OwnerQuery, digest: str) -> str:
        try:
            reply = await ask_parent(digest)
            await self.owners.add(ContentClaim(domain, digest) for domain in reply.domains)
        except (PayloadError, OSError) as error:
            return str(error)
        finally:
            del self._queries[digest]
        return reply.problem
