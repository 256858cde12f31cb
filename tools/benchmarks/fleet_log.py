"""Writes the log of a controller with a large fleet: real proposals, signatures and commits. The controller must be
stopped.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from controller.config.file import load_config
from controller.eventlog.port import Head, LeadershipLease, Log
from controller.eventlog.sqlite_log import SqliteLog
from controller.pki.credentials import load_signer
from controller.pki.signing import Ed25519Signer
from federation.errors import CorruptStore
from federation.events.clock import HybridClock
from federation.events.codec import ASPECTS
from federation.events.identifiers import Identity
from federation.state.state import FederationState
from federation.state.table import Aspects, ColdSubjects
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import authority_pb2, domain_pb2
from tools.benchmarks.fleet import NodeRecords, policies, region_of
from tools.lab.federation import LocalFederation
from tools.lab.policies import write_policy

#: Nodes in one commit: about 1,100 events, less than the maximum of a proposal.
NODES_PER_COMMIT = 150

READ_BYTES = 4 * 1024 * 1024

_OPERATOR = "user:operator"


class _Forgotten(ColdSubjects):
    """Discards committed state, because each node is written only once."""

    def load(self, domain: str, subject: str) -> Aspects:
        raise CorruptStore(f"{subject} of {domain} is written twice")

    def peek(self, domain: str, subjects: Sequence[str]) -> dict[str, Aspects]:
        return {subject: self.load(domain, subject) for subject in subjects}


class FleetLogWriter:
    """Appends a fleet to the log of a stopped controller. Use `opened`."""

    def __init__(self, state: FederationState, identity: Identity, signer: Ed25519Signer, log: Log) -> None:
        self.events = 0
        self._state = state
        self._identity = identity
        self._signer = signer
        self._log = log
        self._clock = HybridClock(state.clock)
        self._head: Head | None = None
        self._lease: LeadershipLease | None = None
        state.table.attach(_Forgotten())

    async def take(self) -> None:
        """Reads the log, and becomes its leader."""
        self._head = await self._log.open(os.urandom(16))
        while commits := await self._log.read(self._state.next_offset, READ_BYTES):
            for offset, data in commits:
                self._state.apply(offset, event_pb2.Commit.FromString(data))
        self._lease = await self._log.campaign("fleet-log", 10.0)

    async def declare(self, domain: str, parent: str) -> None:
        """Declares a domain without a controller of its own."""
        proposal = self._proposal()
        declaration = DomainDeclaration(
            domain, domain_pb2.DomainSpec(parent=parent), self._identity.controller, authority_pb2.AUTHORITY_LEVEL_LOCAL
        )
        declare_domain(
            lambda d, s, a, body: proposal.write(d, s, a, body, principal=_OPERATOR),
            declaration,
            self._state.authority.get_term(parent),
            proposal.wall_ms,
        )
        await self._append(proposal)

    async def declare_policies(self) -> None:
        """Declares the fleet's policies in the controller's domain."""
        proposal = self._proposal()
        domain = self._identity.domain
        for policy, spec in policies():
            write_policy(proposal, domain, policy, spec, principal=_OPERATOR)
        await self._append(proposal)

    async def write(self, nodes: Sequence[NodeRecords]) -> None:
        """Appends all given nodes in one commit."""
        proposal = self._proposal()
        for node, zone, bodies in nodes:
            reporter = f"node:{node}"
            for aspect, body in bodies.items():
                principal = reporter if aspect == "actual_state" else _OPERATOR
                proposal.write(zone, f"nodes/{node}", ASPECTS[aspect], body, principal=principal)
        await self._append(proposal)
        for node, zone, bodies in nodes:
            self._state.table.evict(zone, f"nodes/{node}")
            self.events += len(bodies)

    async def close(self) -> None:
        """Closes the log."""
        if self._lease is not None:
            await self._lease.release()
        await self._log.close()

    def _proposal(self) -> Proposal:
        wall_ms = time.time_ns() // 1_000_000
        return Proposal(self._state, self._identity, self._clock, self._signer, wall_ms)

    async def _append(self, proposal: Proposal) -> None:
        assert self._lease is not None
        assert self._head is not None
        built = proposal.build(os.urandom(16), "r1", self._lease.leadership.token)
        self._head = await self._log.append(self._lease.leadership, self._head, built.data)
        self._state.apply(built.commit.offset, built.commit, built.prepared)


def append_fleet(federation: LocalFederation, domain: str, nodes: Iterator[NodeRecords]) -> int:
    """Stops a running controller, and appends a fleet to its SQLite log. Returns the number of events."""
    federation.processes[f"{domain}/r1"].stop()
    config = load_config(federation.config_path(domain))
    return asyncio.run(
        write_fleet_log(
            federation.data_dir(domain) / "log.sqlite",
            Identity(config.controller.id, domain, "1"),
            load_signer(config).current,
            bytes.fromhex(config.trust.root_public_key),
            nodes,
        )
    )


async def write_fleet_log(
    path: Path, identity: Identity, signer: Ed25519Signer, root_key: bytes, nodes: Iterator[NodeRecords]
) -> int:
    """Appends a fleet to the SQLite log at `path`. Returns the number of events."""
    state = FederationState(identity.controller, Ed25519Verifier(), root_key)
    writer = FleetLogWriter(state, identity, signer, SqliteLog(path, "fleet-log"))
    await writer.take()
    try:
        await writer.declare_policies()
        declared = set[str]()
        while batch := list(islice(nodes, NODES_PER_COMMIT)):
            for zone in dict.fromkeys(node_facts.zone for node_facts in batch):
                region = region_of(zone)
                for domain, parent in ((region, identity.domain), (zone, region)):
                    if domain not in declared:
                        declared.add(domain)
                        await writer.declare(domain, parent)
            await writer.write(batch)
    finally:
        await writer.close()
    return writer.events
