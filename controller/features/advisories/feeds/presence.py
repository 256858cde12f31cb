"""Finds the ecosystems that SBOMs name. Only their feeds are worth a link's bytes."""

from __future__ import annotations

import asyncio
import sqlite3
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress

from controller.features.advisories.osv.ecosystems import ecosystem_of
from controller.features.supply.sboms.index import LiveSboms
from controller.replica.replica import Replica
from controller.sync.content.stored_sboms import DeclaredSbom


class Presence:
    """The ecosystems in the SBOM index of one replica."""

    def __init__(self, replica: Replica, sboms: LiveSboms) -> None:
        self._replica = replica
        self._sboms = sboms
        #: The numbers of the index's packages, by ecosystem.
        self._packages: defaultdict[str, list[int]] = defaultdict(list)
        self._last = 0

    @property
    def known(self) -> set[str]:
        """The result of the last `anywhere`."""
        return self._packages.keys() - {""}

    async def anywhere(self) -> set[str]:
        """Returns the ecosystems of all documents in the index. Reads only what is new there."""
        last = self._last
        # Events must cross an air gap also while this cache fails.
        with suppress(sqlite3.Error):
            packages = await asyncio.to_thread(lambda: self._sboms.store.packages_after(last))
            for number, package in packages:
                if number > self._last:
                    self._last = number
                    self._packages[ecosystem_of(package)].append(number)
        return self.known

    async def below(
        self, domain: str, sboms: Collection[DeclaredSbom], among: set[str]
    ) -> set[str]:
        """Returns those of some ecosystems that the nodes of a subtree have, or some releases. Raises `OSError`."""
        found = set[str]()
        await self._replica.nodes.caught_up()
        domains = set(self._replica.state.authority.subtree_of(domain))
        documents = self._sboms.nodes.documents_in(domains)
        with suppress(sqlite3.Error):
            for ecosystem in among & await self.anywhere():
                packages = self._packages[ecosystem][:]
                if await asyncio.to_thread(self._sboms.store.has_any, packages, documents):
                    found.add(ecosystem)
        for sbom in sboms:
            if among - found and (document := await self._sboms.release_document(sbom)):
                found.update(ecosystem_of(each.package) for each in document.components)
        return found & among
