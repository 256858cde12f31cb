"""Detects VEX documents that match no finding, typically because they name the product differently than the SBOM."""

import asyncio
import sqlite3
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from controller.features.advisories.matching.live import LiveMatches
from controller.features.advisories.vex.live import LiveSuppressions
from federation.state.state import FederationState
from souverix.v1 import vex_pb2

#: How long a request searches for findings, in seconds. SBOMs stay indexed, so a repeated request gets further.
TIMEOUT_S: Final = 5.0


class VexMatcher:
    """Matches VEX documents against the findings of the nodes and artifacts in their domains' subtrees."""

    def __init__(self, state: FederationState, matches: LiveMatches, suppressions: LiveSuppressions) -> None:
        self._state = state
        self._matches = matches
        self._suppressions = suppressions

    async def fill_matches(self, documents: Sequence[vex_pb2.VexDocument]) -> None:
        """Sets `matches_findings` in verified documents. A timeout or storage error leaves the field unset."""
        by_domain = defaultdict(list)
        for document in documents:
            if document.signers:
                by_domain[document.domain].append(document)
        with suppress(TimeoutError, OSError, sqlite3.Error):
            async with asyncio.timeout(TIMEOUT_S):
                for domain, domain_documents in by_domain.items():
                    await self._match_in_domain(domain, domain_documents)

    async def _match_in_domain(self, domain: str, unmatched: list[vex_pb2.VexDocument]) -> None:
        subtree, is_conclusive = self._state.authority.list_subtree(domain), True
        for create_scan in (self._matches.scan_domains, self._matches.scan_artifacts):
            scan = await create_scan(subtree)
            if scan.stores is None:
                return
            for document in unmatched:
                statements = await self._suppressions.load_document(document)
                if await asyncio.to_thread(scan.matches_any_statement, statements, domain):
                    document.matches_findings = True
            unmatched = [document for document in unmatched if not document.matches_findings]
            if not unmatched:
                return
            pending_locations = await asyncio.to_thread(scan.locations_with_pending_sbom)
            if pending_locations or not scan.is_current:
                is_conclusive = False
        if is_conclusive:
            for document in unmatched:
                document.matches_findings = False
