"""SBOMs: which nodes run a package, and which SBOMs a node had."""

from __future__ import annotations

from controller.features.sboms.index import LiveSboms
from controller.rpc.host import Host


def install(host: Host) -> None:
    """Indexes SBOMs, and records their lineage. The queries are part of the service that `supply` serves."""
    path = host.config.controller.data_dir / "sboms.sqlite"
    sboms = LiveSboms(host.replica, host.blobs, host.links.sboms, path)
    host.run_always(sboms)
    host.run_on_master(sboms.lineage)
