"""Finds the nodes that have known vulnerabilities, and the releases that fix them."""

from __future__ import annotations

from controller.features.advisories.feeds.installation import install as install_feeds
from controller.features.advisories.fixes.installation import install as install_fixes
from controller.features.advisories.matching.api import install as install_matching
from controller.features.advisories.vex.api import install as install_vex
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Installs advisory feeds, suppressions, SBOM matching and fix suggestions. Requires the `supply` feature."""
    feeds = install_feeds(host)
    install_matching(host, feeds, install_vex(host, feeds))
    install_fixes(host)
