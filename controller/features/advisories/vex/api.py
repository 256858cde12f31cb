"""VexService: manages VEX documents and vulnerability exemptions."""

import asyncio
import re
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from controller.auth.caller import Caller
from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.vex.documents import read_document
from controller.features.advisories.vex.live import DOCUMENT, EXEMPTION, LiveSuppressions
from controller.features.supply.sboms.purls import find_missing_namespace, read_purl
from controller.fleet.drift_waivers import MAX_WAIVER_DAYS
from controller.fleet.state_view import StateView
from controller.replica.replica import Replica
from controller.rpc.host import Host
from controller.rpc.resources import ResourceMethods
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.limits.values import MAX_WORD_BYTES, check_text
from souverix.trust.evidence.documents import BadDocument
from souverix.v1 import vex_pb2

#: Maximum size of a compressed document with its signature. It must fit into one event.
MAX_SPEC_BYTES: Final = 192 * 1024

#: Maximum number of VEX documents per domain (48 MiB of log space). Concurrent writes may slightly exceed it.
MAX_DOCUMENTS: Final = 256

_DAY_MS: Final = 86_400_000
_VULNERABILITY_ID: Final = re.compile(r"\w{1,32}-[\w.:-]{1,95}", re.ASCII)


#: Sets `matches_findings` in verified documents.
MatchFiller = Callable[[Sequence[vex_pb2.VexDocument]], Awaitable[None]]


def install(host: Host, feeds: LiveFeeds, suppressions: LiveSuppressions, fill_matches: MatchFiller) -> None:
    """Registers the VEX document and exemption RPCs."""
    documents = VexDocumentMethods(host.replica, suppressions, fill_matches)
    host.serve(vex_pb2, documents, ExemptionMethods(host.replica, feeds))


class VexDocumentMethods(ResourceMethods[vex_pb2.VexDocument]):
    """Implements the VEX document RPCs. Parsing and verification run in worker threads."""

    kind = DOCUMENT

    def __init__(self, replica: Replica, suppressions: LiveSuppressions, fill_matches: MatchFiller) -> None:
        super().__init__(replica)
        self._suppressions = suppressions
        self._fill_matches = fill_matches

    async def create(self, request: Any, caller: Caller) -> Any:
        """Creates a document. Raises `InvalidField` if it is too large, unsigned or malformed, or exceeds the quota."""
        if (size_bytes := request.spec.ByteSize()) > MAX_SPEC_BYTES:
            raise InvalidField(
                "spec",
                f"is {size_bytes} bytes, but the limit is {MAX_SPEC_BYTES} after gzip compression; "
                "split the document and sign each part",
            )
        existing_subjects = set(self._state.iter_subjects(request.domain, DOCUMENT.collection))
        existing_subjects.discard(DOCUMENT.subject(request.document_id))
        if sum(DOCUMENT.exists(self._state, request.domain, subject) for subject in existing_subjects) >= MAX_DOCUMENTS:
            raise InvalidField(
                "domain", f"already has the maximum of {MAX_DOCUMENTS} VEX documents; delete outdated documents first"
            )
        try:
            await asyncio.to_thread(read_document, request.spec)
        except BadDocument as error:
            raise InvalidField("spec.content", f"is invalid: {error}", document_reason=error.reason) from error
        reply = await super().create(request, caller)
        if reply.HasField("document"):
            await self._fill_status([reply.document])
        return reply

    async def get(self, request: Any, caller: Caller) -> Any:
        """Returns a document with its verification status."""
        reply = await super().get(request, caller)
        await self._fill_status([reply.document])
        return reply

    async def list(self, request: Any, caller: Caller) -> Any:
        """Returns a page of documents with their verification status, omitting their content."""
        reply = await super().list(request, caller)
        await self._fill_status(reply.documents)
        for document in reply.documents:
            document.ClearField("spec")
        return reply

    async def _fill_status(self, documents: Sequence[vex_pb2.VexDocument]) -> None:
        await self._suppressions.current()  # Caches the verdicts.
        for document in documents:
            await self._suppressions.fill_status(document)
        await self._fill_matches(documents)


class ExemptionMethods(ResourceMethods[vex_pb2.Exemption]):
    """Implements the vulnerability exemption RPCs."""

    kind = EXEMPTION

    def __init__(self, replica: Replica, feeds: LiveFeeds) -> None:
        super().__init__(replica)
        self._feeds = feeds

    async def create(self, request: Any, caller: Caller) -> Any:
        """Creates an exemption. IDs that are in no local feed are accepted, because a child may have other feeds."""
        return await self._flag_unknown_id(await super().create(request, caller))

    async def update(self, request: Any, caller: Caller) -> Any:
        """Updates an exemption, and sets `not_in_feeds` if its vulnerability ID is unknown."""
        return await self._flag_unknown_id(await super().update(request, caller))

    def check(self, spec: vex_pb2.ExemptionSpec) -> None:
        """Validates an exemption spec. Raises `InvalidField`."""
        if not _VULNERABILITY_ID.fullmatch(spec.vulnerability):
            raise InvalidField("spec.vulnerability", "must be a single ID, such as CVE-2021-44228")
        if not spec.reason.strip():
            raise InvalidField("spec.reason", "is required; explain why the vulnerability needs no action")
        check_text(spec.reason, "spec.reason")
        if not 0 < spec.expire_time.ToMilliseconds() - wall_clock_ms() <= MAX_WAIVER_DAYS * _DAY_MS:
            raise InvalidField(
                "spec.expire_time", f"must be within the next {MAX_WAIVER_DAYS} days; specify a duration such as 30d"
            )
        check_text(spec.component, "spec.component", MAX_WORD_BYTES)
        if spec.component and spec.hosts_only:
            raise InvalidField("spec.hosts_only", "cannot be combined with a component; create two exemptions instead")
        purl = read_purl(spec.purl)
        if spec.purl and (not purl or purl.package.matches_any_distribution or find_missing_namespace(purl.package)):
            raise InvalidField("spec.purl", "must be a complete package URL, such as pkg:deb/debian/libssl3")

    def fill_computed_fields(self, resource: vex_pb2.Exemption, state_view: StateView, subject: str) -> None:
        """Sets the `expired` field."""
        resource.expired = resource.spec.expire_time.ToMilliseconds() <= wall_clock_ms()

    async def _flag_unknown_id(self, reply: Any) -> Any:
        if self._feeds.current and (id_ := reply.exemption.spec.vulnerability):
            # Ignore lookup errors: the write has succeeded, and store corruption is reported separately.
            with suppress(sqlite3.Error):
                advisories = await asyncio.to_thread(self._feeds.store.find_by_any_id, [id_])
                reply.exemption.not_in_feeds = not advisories
        return reply
