"""Tests feed imports through the CLI, and the reporting of corrupt records."""

import re
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from controller.features.advisories.feeds.live import LiveFeeds
from controller.scheduling.steady_clock import utc_now
from tests.support.builders.advisories import osv_affected, osv_record
from tests.support.builders.feeds import build_zip, import_feed
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.advisories.feeds.feed_items import wait_for_feed_items
from tests.unit.controller.features.advisories.feeds.sample_advisories import pypi_archive
from tests.unit.controller.features.supply.artifact_steps import report_sbom
from tests.unit.controller.features.supply.sboms.sbom_steps import complete_sbom
from tests.unit.controller.harness import Controller


async def test_cli_imports_and_lists_feeds(root: Controller, tmp_path: Path) -> None:
    async def run(*arguments: str) -> Any:
        return await ctl("--server", root.address, *arguments)

    async def create(content: bytes, *options: str) -> Any:
        (path := tmp_path / "all.zip").write_bytes(content)
        return await run("create", "advisories", str(path), *options)

    assert "create advisories FILE" in (await run("get", "feeds")).err
    damaged = await create(pypi_archive(1, 3)[:-9])
    assert damaged.exit_code
    assert "no advisories were imported: the archive is corrupt" in damaged.err
    good = await create(pypi_archive(1, 3, b"{"), "--complete")
    assert "3 new or changed" in good.out
    assert "skipped 3.json: the record is not valid JSON" in good.err
    assert "--complete" in (await create(pypi_archive(2, 1))).err
    assert "--complete" not in (await create(pypi_archive(2, 1), "--complete")).err
    assert re.search(r"PyPI +3 .* stale", (await run("get", "feeds")).out)


async def test_corrupt_stored_record_raises_an_attention_item(root: Controller) -> None:
    new = osv_record("NEW", osv_affected("PyPI", "fir", "introduced=0"), modified=utc_now().isoformat())
    await import_feed(root.stub, build_zip([new]))
    with closing(sqlite3.connect(root.host.get(LiveFeeds).store.path)) as db, db:
        db.execute("UPDATE advisory SET content = zeroblob(length(content))")
    await report_sbom(root, "host", complete_sbom("pkg:pypi/fir@1"))
    await wait_for_feed_items(root, "delete advisories.sqlite*")
