"""Imports by the command line and from URLs, and what says that a feed is old."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controller.config.advisories import AdvisoriesSection, AdvisorySourceSection
from controller.features.advisories.feeds.live import LiveFeeds
from controller.scheduling.steady_clock import utc_now
from controller.telemetry.catalogue import FEED_AGE
from souverix.trust.documents import sha256_digest
from souverix.v1 import attention_pb2, audit_pb2
from tests.advisories import affected, record
from tests.feeds import archive_of, import_at
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.advisories.feeds.invented import archive
from tests.unit.controller.features.supply.sboms.running import complete
from tests.unit.controller.features.supply.supplied import report
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import tree_in
from tools.lab.waiting import until

pytestmark = pytest.mark.usefixtures("outside")

KINDS = (attention_pb2.ATTENTION_KIND_FEED_OLD, attention_pb2.ATTENTION_KIND_FEED_UPDATE_FAILED)


async def items_say(place: Controller, *texts: str) -> None:
    async def matching() -> bool:
        reply = await place.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())
        said = [each.cause for each in reply.items if each.kind in KINDS]
        return len(said) == len(texts) and all(text in " ".join(said) for text in texts)

    await until(matching, f"items with {texts}")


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


async def test_a_url_is_imported_on_a_schedule_and_the_age_is_that_of_its_content(
    tmp_path: Path,
) -> None:
    mirror = Mirror()
    async with (
        await asyncio.start_server(mirror.answer, "127.0.0.1") as server,
        tree_in(tmp_path) as tree,
    ):
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/all.zip?token=secret"
        source = AdvisorySourceSection("pypi", url, interval_hours=0.1 / 3600)
        top = tree.add("global")
        top.config = replace(top.config, advisories=AdvisoriesSection(sources=(source,)))
        await tree.start()
        feeds = top.host.get(LiveFeeds)
        await items_say(top, "source pypi: the server answers 404")
        mirror.status, mirror.header = 302, "Location: http://mirror.invalid/all.zip"
        await until(lambda: "without TLS" in str(feeds.problems), "the refusal")
        mirror.header = "Location: /again"
        await until(lambda: "redirects more" in str(feeds.problems), "the end of a loop")
        mirror.status, mirror.body = 200, archive(1, 1)[:-9]
        await until(lambda: "damaged" in str(feeds.problems), "the damage")
        assert not feeds.current

        mirror.body = archive(1, 1)
        await until(lambda: mirror.unchanged_count, "a download that is spared")
        await items_say(top, "PyPI ends on 2024-01-01")
        request = audit_pb2.ListAuditEntriesRequest(action="advisories.imported")
        (entry,) = (await top.stub.ListAuditEntries(request)).entries
        assert entry.record.resource == f"advisories/{sha256_digest(mirror.body)}"
        assert entry.record.message == "source pypi: 1 advisories new or changed, 0 unreadable"
        gauges = [each for read in top.host.gauge_readers for each in read() if each[0] is FEED_AGE]
        assert [(each[1] > 365 * 86_400, each[2:]) for each in gauges] == [(True, ("PyPI",))]
        new = record("NEW", affected("PyPI", "fir", "introduced=0"), modified=utc_now().isoformat())
        mirror.body = archive(1, 1, new)
        await items_say(top)


async def test_the_command_line_imports_and_lists(root: Controller, tmp_path: Path) -> None:
    async def run(*arguments: str) -> Any:
        return await ctl("--server", root.address, *arguments)

    async def create(content: bytes, *options: str) -> Any:
        (path := tmp_path / "all.zip").write_bytes(content)
        return await run("create", "advisories", str(path), *options)

    assert "create advisories FILE" in (await run("get", "feeds")).err
    damaged = await create(archive(1, 3)[:-9])
    assert damaged.exit_code
    assert "nothing of the file is imported: the archive is damaged" in damaged.err
    good = await create(archive(1, 3, b"{"))
    assert "3 new or changed" in good.out
    assert "3.json is left out: it is not JSON" in good.err
    assert "--whole" in (await create(archive(2, 1))).err
    assert "--whole" not in (await create(archive(2, 1), "--whole")).err
    assert re.search(r"PyPI +3 .* old", (await run("get", "feeds")).out)


async def test_a_damaged_record_in_the_store_is_an_item(root: Controller) -> None:
    new = record("NEW", affected("PyPI", "fir", "introduced=0"), modified=utc_now().isoformat())
    await import_at(root.stub, archive_of([new]))
    with closing(sqlite3.connect(root.host.get(LiveFeeds).store.path)) as db, db:
        db.execute("UPDATE advisory SET content = zeroblob(length(content))")
    await report(root, "host", complete("pkg:pypi/fir@1"))
    await items_say(root, "delete advisories.sqlite*")
