"""Rollouts: policy revisions and jobs reach nodes wave by wave, within a budget."""

from __future__ import annotations

from controller.rpc.host import Host


def install(host: Host) -> None:
    """Serves rollouts and jobs, and runs their engine on the leader."""
