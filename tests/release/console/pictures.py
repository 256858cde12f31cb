"""`python -m tests.release.console.pictures DIRECTORY`: makes pictures of the console.

Those of the documentation go to `docs/pictures`. Each kind of page goes to DIRECTORY: in both themes, on a
wide screen and on a phone.
"""

from __future__ import annotations

import re
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Browser

from tests.process.console.stage import (
    ADMIN,
    HARBOUR,
    HARBOUR_ADMIN,
    MINE_ADMIN,
    NODE,
    RELAY,
    Stage,
    staged,
)
from tests.process.console.windows import opened
from tests.release.console.crawl import crawl, samples
from tools.lab.browser import PHONE, WIDE, chromium

DOCS = Path(__file__).parents[3] / "docs" / "pictures"

#: Who looks at which page, for each picture of the documentation.
PICTURES = {
    "fleet": (ADMIN, "/"),
    "graph": (
        ADMIN,
        f"/?colour=drift&outline=policy&boundary=domains/{HARBOUR}/policies/outdoor&selected=nodes/{RELAY}",
    ),
    "site": (MINE_ADMIN, "/"),
    "node": (HARBOUR_ADMIN, f"/nodes/{NODE}"),
    "rollout": (HARBOUR_ADMIN, f"/domains/{HARBOUR}/jobs/recalibrate"),
    "form": (
        HARBOUR_ADMIN,
        f"/do/create-policy?domain={HARBOUR}&id=winter&node-tag=outdoor&version=app=1.5.0",
    ),
}


def illustrate_docs(browser: Browser, stage: Stage) -> None:
    for name, (user, address) in PICTURES.items():
        with opened(browser, stage.console(user)) as page:
            page.set_viewport_size(WIDE)
            page.goto(address)
            page.screenshot(path=DOCS / f"{name}.png", animations="disabled")


def picture_pages(browser: Browser, stage: Stage, directory: Path) -> None:
    with opened(browser, stage.console()) as page:
        for address in samples(crawl(stage.http())):
            page.goto(address)
            name = "-".join(re.findall(r"\w+", address))[:80] or "fleet"
            for theme in ("light", "dark"):
                page.emulate_media(color_scheme=theme)
                for width, size in (("wide", WIDE), ("phone", PHONE)):
                    page.set_viewport_size(size)
                    page.screenshot(path=directory / f"{name}-{theme}-{width}.png", full_page=True)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory(prefix="souverix-pictures-") as scratch,
        staged(Path(scratch)) as running,
        chromium() as window,
    ):
        illustrate_docs(window, running)
        picture_pages(window, running, Path(sys.argv[1]))
