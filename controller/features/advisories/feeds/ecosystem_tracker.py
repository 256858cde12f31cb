"""Finds the ecosystems that appear in SBOMs. To save bandwidth, only their feeds are transferred."""

import asyncio
import sqlite3
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress

from controller.features.advisories.osv.ecosystems import package_ecosystem
from controller.features.supply.sboms.index import LiveSboms
from controller.replica.replica import Replica
from controller.sync.content.stored_sboms import DeclaredSbom


class EcosystemTracker:
    """Tracks which ecosystems appear in a replica's SBOM index."""

    def __init__(self, replica: Replica, sboms: LiveSboms) -> None:
        self._replica = replica
        self._sboms = sboms
        #: Package IDs from the SBOM index, grouped by ecosystem.
        self._packages: defaultdict[str, list[int]] = defaultdict(list)
        self._last_package_id = 0

    @property
    def known(self) -> set[str]:
        """The ecosystems found by the most recent `refresh`."""
        return self._packages.keys() - {""}

    async def refresh(self) -> set[str]:
        """Reads newly indexed packages, and returns the ecosystems of all indexed SBOMs."""
        last_id = self._last_package_id
        # A broken SBOM index must not prevent bundle exports.
        with suppress(sqlite3.Error):
            packages = await asyncio.to_thread(lambda: self._sboms.store.packages_after(last_id))
            for package_id, package in packages:
                if package_id > self._last_package_id:
                    self._last_package_id = package_id
                    self._packages[package_ecosystem(package)].append(package_id)
        return self.known

    async def find_in_subtree(self, domain: str, sboms: Collection[DeclaredSbom], candidates: set[str]) -> set[str]:
        """Returns the candidate ecosystems that appear in `sboms` or on nodes in a subtree. Raises `OSError`."""
        in_use = set[str]()
        await self._replica.nodes.catch_up()
        await self._sboms.catch_up()
        domains = set(self._replica.state.authority.list_subtree(domain))
        documents = self._sboms.nodes.documents_in(domains)
        with suppress(sqlite3.Error):
            for ecosystem in candidates & await self.refresh():
                packages = self._packages[ecosystem][:]
                if await asyncio.to_thread(self._sboms.store.has_any, packages, documents):
                    in_use.add(ecosystem)
        for sbom in sboms:
            if candidates - in_use and (document := await self._sboms.load_release_sbom(sbom)):
                in_use.update(package_ecosystem(component.package) for component in document.components)
        return in_use & candidates
