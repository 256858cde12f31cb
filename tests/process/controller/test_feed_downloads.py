"""Advisory feeds are downloaded over HTTP on a schedule."""

import asyncio
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from controller.config.sections import AdvisoriesSection, AdvisorySourceSection
from controller.features.advisories.feeds.live import LiveFeeds
from controller.scheduling.steady_clock import utc_now
from controller.telemetry.catalogue import FEED_AGE
from souverix.trust.documents import sha256_digest
from souverix.v1 import audit_pb2
from tests.support.builders.advisories import osv_affected, osv_record
from tests.unit.controller.features.advisories.feeds.feed_items import wait_for_feed_items
from tests.unit.controller.features.advisories.feeds.sample_advisories import pypi_archive
from tests.unit.controller.linked_federation import run_controller_tree
from tools.lab.waiting import until


class Mirror:
    """An HTTP server with one file."""

    def __init__(self) -> None:
        self.status, self.header, self.body = 404, "Server: test", b""
        self.unchanged_count = 0

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            request = (await reader.readuntil(b"\r\n\r\n")).decode()
            status, body, tag = self.status, self.body, f'"{len(self.body)}"'
            if status == 200 and f"If-None-Match: {tag}" in request:
                status, body, self.unchanged_count = 304, b"", self.unchanged_count + 1
            lines = [f"HTTP/1.0 {status} X", f"ETag: {tag}", self.header, "", ""]
            writer.write("\r\n".join(lines).encode() + body)


async def test_feed_is_imported_on_schedule_and_its_age_reflects_its_content(tmp_path: Path) -> None:
    mirror = Mirror()
    async with await asyncio.start_server(mirror.answer, "127.0.0.1") as server, run_controller_tree(tmp_path) as tree:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/all.zip?token=secret"
        source = AdvisorySourceSection("pypi", url, interval_hours=0.1 / 3600)
        root = tree.add("global")
        root.config = replace(root.config, advisories=AdvisoriesSection(sources=(source,)))
        await tree.start()
        feeds = root.host.get(LiveFeeds)
        await wait_for_feed_items(root, "source pypi: the server returned HTTP 404")
        mirror.status, mirror.header = 302, "Location: http://mirror.invalid/all.zip"
        await until(lambda: "non-TLS URL" in str(feeds.problems), "the refusal")
        mirror.header = "Location: /again"
        await until(lambda: "too many redirects" in str(feeds.problems), "the end of a loop")
        mirror.status, mirror.body = 200, pypi_archive(1, 1)[:-9]
        await until(lambda: "corrupt" in str(feeds.problems), "the damage")
        assert not feeds.current

        mirror.body = pypi_archive(1, 1)
        await until(lambda: "too few PyPI advisories" in str(feeds.problems), "the warning")
        mirror.body = pypi_archive(1, 500)
        await until(lambda: mirror.unchanged_count, "a download that is spared")
        await wait_for_feed_items(root, "PyPI has no data after 2024-01-01")
        request = audit_pb2.ListAuditEntriesRequest(action="advisories.imported")
        entries = (await root.stub.ListAuditEntries(request)).entries
        (entry,) = (entry for entry in entries if entry.record.resource == f"advisories/{sha256_digest(mirror.body)}")
        assert entry.record.message == "source pypi: 499 advisories new or changed, 0 unreadable"
        gauges = [gauge for read in root.host.gauge_readers for gauge in read() if gauge[0] is FEED_AGE]
        assert [(gauge[1] > 365 * 86_400, gauge[2:]) for gauge in gauges] == [(True, ("PyPI",))]
        new = osv_record("NEW", osv_affected("PyPI", "fir", "introduced=0"), modified=utc_now().isoformat())
        mirror.body = pypi_archive(1, 500, new)
        await wait_for_feed_items(root)
