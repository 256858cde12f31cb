"""`python -m tests.release.console.pictures DIRECTORY`: takes screenshots of the console.

The documentation's screenshots go to `docs/pictures`. DIRECTORY receives each kind of page in both themes, at laptop
and phone widths.
"""

import os
import re
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Browser, expect

from tests.process.console.stage import (
    ADMIN,
    HARBOUR,
    HARBOUR_ADMIN,
    MINE_ADMIN,
    RELAY,
    SampleFederation,
    run_sample_federation,
)
from tests.process.console.windows import open_console_page
from tests.release.console.crawl import crawl, samples
from tools.demo.federation import ZONE, running_demo
from tools.demo.releases import COMPONENT
from tools.demo.sample_data import FAILED_ROLLOUT, STANDBY, ctl, populate
from tools.demo.shell import write_contexts
from tools.lab.browser import PHONE, WIDE, chromium
from tools.lab.waiting import wait_until

DOCS = Path(__file__).parents[3] / "docs" / "pictures"

#: The user and the URL of each screenshot that shows the test federation.
PICTURES = {
    "graph": (
        ADMIN,
        f"/?colour=drift&outline=policy&boundary=domains/{HARBOUR}/policies/outdoor&selected=nodes/{RELAY}",
    ),
    "site": (MINE_ADMIN, "/"),
    "form": (HARBOUR_ADMIN, f"/do/create-policy?domain={HARBOUR}&id=winter&node-tag=outdoor&version=app=1.5.0"),
}


def illustrate_docs(browser: Browser, stage: SampleFederation) -> None:
    for name, (user, address) in PICTURES.items():
        with open_console_page(browser, stage.console(user)) as page:
            page.set_viewport_size(WIDE)
            page.goto(address)
            page.screenshot(path=DOCS / f"{name}.png", animations="disabled")


def illustrate_demo(browser: Browser, directory: Path) -> None:
    """Takes screenshots of the demo's rollback, and then of its overview with a live, an autonomous and an
    air-gapped site.
    """
    with running_demo(directory, "etcd") as demo:
        os.environ["SOUVERIX_CONTEXTS"] = str(write_contexts(demo))
        populate(demo)
        wait_until(lambda: "PAUSED" in ctl(f"get rollout {FAILED_ROLLOUT}"), "the rollback")
        with open_console_page(browser, demo.console_url()) as page:
            page.set_viewport_size(WIDE)
            for name, address in (("node", f"/nodes/{STANDBY}"), ("rollout", f"/domains/{ZONE}/rollouts/{COMPONENT}")):
                page.goto(address)
                page.screenshot(path=DOCS / f"{name}.png", animations="disabled")
            demo.uplink.cut()
            page.goto("/")
            expect(page.get_by_text(f"{ZONE} has been disconnected for 1 minute")).to_be_visible(timeout=180_000)
            page.screenshot(path=DOCS / "fleet.png", animations="disabled")


def picture_pages(browser: Browser, stage: SampleFederation, directory: Path) -> None:
    with open_console_page(browser, stage.console()) as page:
        for address in samples(crawl(stage.http())):
            page.goto(address)
            name = "-".join(re.findall(r"\w+", address))[:80] or "fleet"
            for theme in ("light", "dark"):
                page.emulate_media(color_scheme=theme)
                for width, size in (("wide", WIDE), ("phone", PHONE)):
                    page.set_viewport_size(size)
                    page.screenshot(path=directory / f"{name}-{theme}-{width}.png", full_page=True)


if __name__ == "__main__":
    with chromium() as window:
        with tempfile.TemporaryDirectory(prefix="souverix-pictures-") as scratch:
            illustrate_demo(window, Path(scratch))
        with (
            tempfile.TemporaryDirectory(prefix="souverix-pictures-") as scratch,
            run_sample_federation(Path(scratch)) as running,
        ):
            illustrate_docs(window, running)
            picture_pages(window, running, Path(sys.argv[1]))
