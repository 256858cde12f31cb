"""A federation whose agents dial their controller through a proxy."""

from __future__ import annotations

from tools.lab.federation import LocalFederation

ZONE = "edge-zone-a1"

#: Short, so that a cut shows within the test; a backlog of two reports is a replay.
CONNECTIVITY = """
[connectivity]
autonomous_after_s = 1.0
replay_backlog = 2
"""


class AgentsByProxy(LocalFederation):
    """A federation whose agents of the zone dial through a proxy."""

    agents_dial = ""

    def server(self, domain: str) -> str:
        return self.agents_dial if domain == ZONE else super().server(domain)
