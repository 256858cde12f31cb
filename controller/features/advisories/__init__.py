"""Advisories: which nodes have known vulnerabilities, and what fixes them."""

from __future__ import annotations

from controller.features.advisories.feeds.installation import install as install_feeds
from controller.features.advisories.fixes.installation import install as install_fixes
from controller.features.advisories.matching.api import install as install_matching
from controller.features.advisories.vex.api import install as install_vex
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Serves feeds and suppressions, and matches the advisories against the SBOMs. Needs the feature `supply`."""
    feeds = install_feeds(host)
    install_matching(host, feeds, install_vex(host, feeds))
    install_fixes(host)
