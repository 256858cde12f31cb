"""Zones without machines, as a process: `python -m tools.benchmarks.played_zones NODES_A_ZONE CONFIG...`.

Each zone has the product's replica with its own log, its link to the parent, and its rollouts. Only the nodes are
played: they report what a rollout wants of them.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby, islice
from pathlib import Path

import uvloop

from controller.config.file import load_config
from controller.config.sections import ControllerConfig
from controller.eventlog.sqlite_log import SqliteLog
from controller.features.rollouts.reconciler import RolloutReconciler
from controller.fleet.rollout.attempts import State, attempt_key
from controller.pki.credentials import load_signer
from controller.replica.blobs import BlobStore
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.rpc.calls import RefusalAudit
from controller.rpc.services import LocalCalls, Services
from controller.sync.dialer import Dialer
from controller.sync.links import Links
from federation.events.aspects import ACTUAL_STATE, ROLLOUT_ATTEMPT
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from federation.state.applied import Applied
from federation.writes.proposal import Proposal
from souverix.v1 import connectivity_pb2, node_pb2
from tools.benchmarks.fleet import NODES_A_ZONE, NodeFacts, fleet
from tools.benchmarks.fleet_log import NODES_A_COMMIT

#: Seconds that the update of a node takes.
UPDATE_S = 2.0


class PlayedZone:
    """One zone. `nodes` are its nodes, which it writes when its mastership begins."""

    def __init__(self, config: ControllerConfig, nodes: Sequence[NodeFacts]) -> None:
        assert config.parent is not None
        self._domain, data_dir = config.controller.domain, config.controller.data_dir
        self._nodes = nodes
        self._begun: list[str] = []
        links = Links()
        log = SqliteLog(data_dir / "log.sqlite", uuid.uuid4().hex)
        self._replica = replica = Replica(config, log, load_signer(config.trust.signing_key), links)
        calls = LocalCalls(RefusalAudit(replica), replica.authorizer, Services())
        links.attach(replica, BlobStore(data_dir / "values"), calls)
        replica.run_on_master(Dialer(replica, links, config.parent).run, needs_signing_key=False)
        replica.run_on_master(RolloutReconciler(replica).run)
        replica.run_on_master(self._play_nodes)

    async def run(self) -> None:
        """Runs the zone until cancelled."""
        await self._replica.run()

    async def _play_nodes(self, journal: Journal) -> None:
        while self._replica.state.authority.path_of(self._domain) is None:  # noqa: ASYNC110 nothing tells of it
            await asyncio.sleep(1.0)
        for at in range(0, len(self._nodes), NODES_A_COMMIT):
            some = self._nodes[at : at + NODES_A_COMMIT]
            await journal.submit(partial(write_nodes, nodes=some))
        with self._replica.changes.listen(self._note):
            while True:
                await asyncio.sleep(UPDATE_S)
                begun, self._begun = self._begun, []
                for at in range(0, len(begun), NODES_A_COMMIT):
                    some_begun = begun[at : at + NODES_A_COMMIT]
                    await journal.submit(
                        partial(report_target, domain=self._domain, nodes=some_begun)
                    )

    def _note(self, applied: Applied) -> None:
        self._begun += (key.subject.partition("/")[2] for key in applied.of(ROLLOUT_ATTEMPT))


def report_target(proposal: Proposal, domain: str, nodes: Sequence[str]) -> None:
    """Writes the reports of those nodes whose updates have begun: they have what they should have."""
    for node in nodes:
        subject = f"nodes/{node}"
        attempt = attempt_key(domain, subject).require(proposal)
        if State(attempt.state) is State.UPDATING:
            key = Key(domain, subject, ACTUAL_STATE)
            report = key.require(proposal)
            report.reported_version = attempt.wanted.target_version
            report.report_time.GetCurrentTime()
            proposal.write(*key, report, principal=f"node:{node}")


def live_fleet(count: int) -> Iterator[NodeFacts]:
    """Yields the nodes of `fleet`, but live, and with a maintenance window that is always open."""
    for each in fleet(count, int(time.time())):
        link = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
        link.since.GetCurrentTime()
        each.bodies["link_state"] = link
        always = node_pb2.Constraints(maintenance_window="00:00-24:00 UTC")
        each.bodies["desired_state"].constraints.CopyFrom(always)
        yield each


def write_nodes(proposal: Proposal, nodes: Iterable[NodeFacts]) -> None:
    """Writes all facts of some nodes."""
    for node, zone, bodies in nodes:
        for aspect, body in bodies.items():
            proposal.write(zone, f"nodes/{node}", ASPECTS[aspect], body, principal="user:operator")


async def play(nodes_a_zone: int, configs: Iterable[ControllerConfig]) -> None:
    """Runs zones until one of them fails. Raises its error."""
    by_zone = {config.controller.domain: config for config in configs}
    count = (1 + max(int(zone.rpartition("-")[2]) for zone in by_zone)) * NODES_A_ZONE
    await asyncio.gather(
        *(
            PlayedZone(by_zone[zone], list(islice(nodes, nodes_a_zone))).run()
            for zone, nodes in groupby(live_fleet(count), lambda node: node.zone)
            if zone in by_zone
        )
    )


if __name__ == "__main__":
    # Real zones would not use the processors of the controllers that are measured.
    os.nice(19)
    uvloop.run(play(int(sys.argv[1]), [load_config(Path(path)) for path in sys.argv[2:]]))
