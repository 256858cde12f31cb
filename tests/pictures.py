"""`python -m tests.pictures DIRECTORY`: makes a picture of every page of the console in both themes, on a wide screen
and on a phone, with a fleet in which something is wrong nearly everywhere.
"""

from __future__ import annotations

import re
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tests.e2e.consoles import showing
from tests.varied_fleet import varied_fleet
from tools.lab.browser import PHONE, WIDE, chromium


def take_pictures(home: str, addresses: Mapping[str, str], directory: Path) -> None:
    """Makes pictures of these pages of the console at `home`."""
    directory.mkdir(parents=True, exist_ok=True)
    with chromium() as browser, browser.new_context() as context:
        page = context.new_page()
        page.goto(home)
        for pattern, address in addresses.items():
            page.goto(home.partition("/?")[0] + address)
            name = "-".join(re.findall(r"\w+", pattern)) or "fleet"
            for theme in ("light", "dark"):
                page.emulate_media(color_scheme=theme)
                for width, size in (("wide", WIDE), ("phone", PHONE)):
                    page.set_viewport_size(size)
                    path = directory / f"{name}-{theme}-{width}.png"
                    page.screenshot(path=path, full_page=True)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory(prefix="souverix-pictures-") as scratch,
        varied_fleet(Path(scratch)) as fleet,
        showing(fleet.ctl) as home,
    ):
        take_pictures(home, fleet.addresses(), Path(sys.argv[1]))
