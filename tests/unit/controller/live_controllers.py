"""Running controllers without servers and sessions: real replicas on real SQLite logs. Tests pass runs from one to
the other. Forwarded writes go directly to the other's services.
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar, cast

from controller.auth.caller import Caller
from controller.config.sections import (
    ControllerConfig,
    ControllerSection,
    ParentSection,
    TrustSection,
)
from controller.errors.exceptions import JournalClosed
from controller.eventlog.port import Log
from controller.eventlog.sqlite_log import SqliteLog
from controller.features.audit.api import AuditService
from controller.features.conflicts.api import ConflictService
from controller.features.domains.api import DomainMethods
from controller.features.domains.lag_api import DomainLags
from controller.features.domains.lag_recorder import LagRecorder
from controller.features.domains.node_counts import NodeCountRecorder
from controller.features.peers.api import ControllerService
from controller.features.peers.reconciler import FederationReconciler
from controller.features.peers.signing_keys import SigningKeyService
from controller.features.peers.unapplied_batches import UnappliedBatchMethods
from controller.features.rollouts.api import RolloutMethods
from controller.features.rollouts.reports import RolloutReports
from controller.pki.signing import Ed25519Signer
from controller.replica.replica import Replica
from controller.rpc.calls import RefusalAudit
from controller.rpc.services import LocalCalls, Part, Services
from controller.sync.bundle.ledger import Ledger
from controller.sync.links import Links, PeerView
from federation.events.aspects import GENESIS
from federation.events.identifiers import Key
from federation.rules.bounds import KnownInvalidations
from federation.rules.root_succession import succeed
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from federation.writes.receipt import Receipt
from souverix.payloads.files import PayloadStore
from souverix.payloads.transfers import Payloads
from souverix.v1 import authority_pb2, conflict_pb2, domain_pb2, rollout_pb2, signing_key_pb2
from tests.federation_fixture import ROOT, genesis_of
from tools.lab.waiting import until

T = TypeVar("T")


def as_caller(principal: str = "user:alice") -> Caller:
    """Returns a caller."""
    return Caller(principal, "ipv4:127.0.0.1:50000")


class Wires:
    """The links of one controller (`writes.Forwarder`, `sync.links.Links`). Those to controllers in `up` are
    connected.
    """

    def __init__(self, federation: Federation) -> None:
        self._federation = federation
        self.up: set[str] = set()
        self.views: list[PeerView] = []
        #: The latest time of a connected controller's clock.
        self.latest_ms: int | None = None

    def link_up(self, controller: str) -> bool:
        return controller in self.up

    def in_sync_since_s(self, controller: str) -> float | None:
        return 0.0 if controller in self.up else None

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        return None

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        return await self._federation.controllers[controller].calls.execute(method, request, caller)

    def peers(self) -> Sequence[PeerView]:
        return self.views

    async def sync_now(self, timeout_s: float) -> AsyncGenerator[PeerView, None]:
        for view in self.views:
            yield view


class Handlers:
    """The handlers of several parts."""

    def __init__(self, *parts: Part) -> None:
        self.parts = parts

    def __getattr__(self, name: str) -> Any:
        return next(getattr(part, name) for part in self.parts if hasattr(part, name))


class LiveController:
    """One replica with its reconcilers and services."""

    def __init__(self, federation: Federation, name: str, domain: str, parent: str) -> None:
        self.name = name
        self.domain = domain
        self.directory = federation.directory / name
        self.signer = Ed25519Signer.generate()
        self.wires = Wires(federation)
        self.config = ControllerConfig(
            ControllerSection(name, domain, self.directory),
            TrustSection(self.directory / "key.pem", federation.root.public_key.hex()),
            parent=ParentSection(parent, ("127.0.0.1:1",)) if parent else None,
        )
        #: Creates its log. Tests can use another store.
        self.open_log: Callable[[], Log] = lambda: SqliteLog(self.log_path, uuid.uuid4().hex)
        self._stack = contextlib.AsyncExitStack()

    @property
    def log_path(self) -> Path:
        return self.directory / "log.sqlite"

    async def start(self, known_invalidations: KnownInvalidations | None = None) -> None:
        """Starts it, and waits until it is master. With `known_invalidations`, it replays its whole log."""
        log = self.open_log()
        self._stack.push_async_callback(log.close)
        self.replica = Replica(
            self.config, log, self.signer, self.wires, known_invalidations=known_invalidations
        )
        self.state = self.replica.state
        ledger, links = Ledger(self.directory / "bundles"), cast("Links", self.wires)
        payloads = Payloads(PayloadStore(self.directory / "payloads", 2**40), None)
        self.federation = Handlers(
            ControllerService(self.replica, links, ledger, payloads, lambda: 3),
            ConflictService(self.replica),
            SigningKeyService(self.replica),
            UnappliedBatchMethods(self.replica),
        )
        self.audit = AuditService(self.replica)
        lags = LagRecorder(self.replica, self.wires.peers)
        self.domains = DomainMethods(
            self.replica, self.wires.peers, lags, NodeCountRecorder(self.replica)
        )
        services = Services()
        services.add(domain_pb2.DESCRIPTOR, self.domains, DomainLags(self.replica, lags), to=[])
        rollouts = RolloutMethods(self.replica), RolloutReports(self.replica)
        services.add(rollout_pb2.DESCRIPTOR, *rollouts, to=[])
        for file in (conflict_pb2, signing_key_pb2):
            services.add(file.DESCRIPTOR, *self.federation.parts, to=[])
        self.calls = LocalCalls(RefusalAudit(self.replica), self.replica.authorizer, services)
        self.replica.run_on_master(
            FederationReconciler(self.replica, lambda: self.wires.latest_ms).run
        )
        life = asyncio.create_task(self.replica.run())

        async def end() -> None:
            life.cancel()
            await asyncio.gather(life, return_exceptions=True)

        self._stack.push_async_callback(end)
        await until(lambda: life.done() or self.replica.is_master, f"mastership of {self.name}")
        assert self.replica.is_master, life.exception()

    async def stop(self) -> None:
        """Stops it; it can be started again."""
        await self._stack.aclose()

    async def submit(self, decide: Callable[[Proposal], T]) -> T:
        """Commits what `decide` drafts."""
        return (await self.replica.journal().submit(decide)).value

    async def write(
        self, key: Key, body: Any, principal: str = "user:alice", **options: Any
    ) -> None:
        """Commits one event, like a client's write."""
        await self.submit(lambda p: p.write(*key, body, principal=principal, **options))

    async def receive_from(self, other: LiveController) -> None:
        """Receives all missing runs of the other controller's log, as in a sync session."""
        offset = 0
        while commits := await other.replica.read_commits(offset, 1 << 20):
            for commit in commits:
                for run in commit.runs:
                    receipt = await self.submit(lambda p, run=run: p.receive(other.name, run))  # type: ignore[misc]
                    assert receipt in (Receipt.TAKEN, Receipt.REPEATED), receipt
            offset += len(commits)

    async def declare(
        self,
        child: LiveController,
        parent: str,
        master: str = "",
        autonomy: authority_pb2.Autonomy | None = None,
    ) -> None:
        """Declares a child's domain, and grants its key."""
        declaration = DomainDeclaration(
            domain=child.domain,
            spec=domain_pb2.DomainSpec(parent=parent),
            master_of_record=master or child.name,
            level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
            controller=child.name,
            public_key=child.signer.public_key,
            autonomy=autonomy,
        )

        def decide(proposal: Proposal) -> None:
            declare_domain(
                lambda d, s, a, body: proposal.write(d, s, a, body, principal="user:test"),
                declaration,
                self.state.authority.term_of(parent),
                proposal.wall_ms,
            )

        await self.submit(decide)

    def audited(self, action: str) -> list[Any]:
        """Returns the audit records of one action that are known here."""
        records = [item.write.body() for item in self.state.audits]
        return [record for record in records if record.action == action]


class Federation:
    """Controllers below one root key."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = Ed25519Signer.generate()
        self.controllers: dict[str, LiveController] = {}

    async def start_root(self, open_log: Callable[[], Log] | None = None) -> LiveController:
        """Starts the root's controller, with its bootstrap record."""
        root = await self._start("global-control", ROOT, "", open_log)
        genesis = genesis_of(self.root, root.name, root.signer)
        await root.write(Key(ROOT, f"domains/{ROOT}", GENESIS), genesis, "user:test")
        return root

    async def rotate_root(
        self, top: LiveController, new: Ed25519Signer
    ) -> list[signing_key_pb2.RootSuccession]:
        """Replaces the first root key, with a call to the API. Returns the chain."""
        chain = [succeed([], top.state.keys.roots.genesis_hash, self.root, new)]
        request = signing_key_pb2.PublishRootChainRequest(
            chain=signing_key_pb2.RootChain(successions=chain)
        )
        await top.federation.publish_root_chain(request, as_caller())
        return chain

    async def start_below(
        self,
        parent: LiveController,
        name: str,
        domain: str,
        master: str = "",
        autonomy: authority_pb2.Autonomy | None = None,
        open_log: Callable[[], Log] | None = None,
    ) -> LiveController:
        """Starts a controller whose domain its parent has declared, after it has received that."""
        child = await self._start(name, domain, parent.name, open_log)
        await parent.declare(child, parent.domain, master, autonomy)
        await child.receive_from(parent)
        return child

    async def _start(
        self, name: str, domain: str, parent: str, open_log: Callable[[], Log] | None = None
    ) -> LiveController:
        controller = LiveController(self, name, domain, parent)
        controller.open_log = open_log or controller.open_log
        self.controllers[name] = controller
        await controller.start()
        return controller

    async def stop(self) -> None:
        """Stops all."""
        for controller in self.controllers.values():
            with contextlib.suppress(JournalClosed):
                await controller.stop()


@contextlib.asynccontextmanager
async def federation_in(directory: Path) -> AsyncIterator[Federation]:
    """Runs a federation while the block runs."""
    federation = Federation(directory)
    try:
        yield federation
    finally:
        await federation.stop()
