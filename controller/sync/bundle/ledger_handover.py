"""Passes the bundle ledger from one leader to the next, so that an air gap's status survives a failover.

Each peer's entry is copied to a metadata record in the log's store, without its long lists of content. Backups omit
these records.
"""

import asyncio
import logging

from controller.errors.exceptions import JournalClosed
from controller.eventlog.errors import LogError
from controller.eventlog.port import Leadership
from controller.fleet.revisions.sites import has_manual_link
from controller.replica.children import get_child_controllers
from controller.replica.durable_record import parse_record
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.sync.bundle.ledger import BundleLedger
from souverix.internal.v1 import bundle_pb2

_log = logging.getLogger(__name__)


class LedgerHandover:
    """Exchanges ledger entries with the earlier and later leaders of this controller."""

    def __init__(self, replica: Replica, ledger: BundleLedger) -> None:
        self._replica = replica
        self.ledger = ledger
        #: By peer, the fencing token of the term in which its record was loaded.
        self._loaded_tokens: dict[str, int] = {}

    async def run(self, journal: Journal) -> None:
        """Loads the entries of the manual links when this replica becomes the leader, and waits until cancelled."""
        config, state = self._replica.config, self._replica.state
        link_domains = dict(get_child_controllers(config, state))
        if config.parent is not None:
            link_domains[config.parent.controller] = config.controller.domain
        for peer, domain in link_domains.items():
            if has_manual_link(state.authority, domain):
                await self.try_load(peer)
        await asyncio.Event().wait()

    async def try_load(self, peer: str) -> bool:
        """Merges the earlier leaders' entry into the ledger. Returns False on a standby, or if the store fails."""
        try:
            await self._load(peer)
        except JournalClosed, LogError:
            return False
        return True

    async def store(self, peer: str) -> None:
        """Stores a peer's entry for the next leader. A failure is only logged, because the exchange was successful."""
        name = _get_record_name(peer)
        try:
            leadership = await self._load(peer)
            entry = self.ledger.summarize(peer)
            await self._replica.log.put_record(leadership, name, entry.SerializeToString())
        except (JournalClosed, LogError) as error:
            _log.warning("failed to persist a record for the next leader", extra={"record": name, "error": str(error)})

    async def _load(self, peer: str) -> Leadership:
        token = self._replica.journal().fencing_token
        if self._loaded_tokens.get(peer) != token:
            name = _get_record_name(peer)
            entry = parse_record(bundle_pb2.LedgerPeer, name, await self._replica.log.get_record(name))
            if entry.controller:
                await asyncio.to_thread(self.ledger.merge, entry)
            self._loaded_tokens[peer] = token
        return Leadership(token)


def _get_record_name(peer: str) -> str:
    return f"bundle-ledger-{peer}"
