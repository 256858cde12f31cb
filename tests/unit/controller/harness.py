"""A running controller for tests: the product's `assemble`, with a SQLite log in a temporary directory.

Topologies are in sibling modules: `single_controllers`, `unlinked_federation`, `linked_federation`,
`agent_controllers`.
"""

import contextlib
import uuid
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import Any, Self

import grpc

from controller.app import FEATURES, assemble
from controller.auth.caller import Caller
from controller.config.sections import ControllerConfig, ControllerSection, ListenSection, TrustSection
from controller.eventlog.port import Log
from controller.pki.signing import Ed25519Signer
from controller.rpc.host import Feature, Host
from controller.sync.links import Links
from controller.sync.peer_view import PeerView
from federation.events.aspects import CERTIFICATE_AUTHORITY, EXISTENCE, GENESIS, NODE_SPEC, PLACEMENT
from federation.events.identifiers import Aspect, Key
from federation.rules.restrictions import KnownInvalidations
from federation.writes.domains import DomainDeclaration, declare_domain, full_autonomy
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import records_pb2
from souverix.trust.certificates import to_der
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind, get_domain_dns_name
from souverix.v1 import authority_pb2, domain_pb2, node_pb2, policy_pb2
from tests.support.builders.certificates import CertificateTree
from tests.support.clock import Clock
from tests.support.fakes.memory_controller import ROOT, sign_test_genesis
from tests.unit.controller.gated_log import LeasedLog
from tools.lab.channels import open_channel
from tools.lab.stubs import Stub
from tools.lab.waiting import DEADLINE_S, until

#: The metadata of a call by a user, without TLS.
PRINCIPAL = (("souverix-principal", "user:tester"),)


def as_caller(principal: str = "user:alice") -> Caller:
    """Returns a caller."""
    return Caller(principal, "ipv4:127.0.0.1:50000")


def client_tls(presented: Credentials) -> ClientTls:
    """Returns the TLS settings of a member for a call to the root's controller."""
    return ClientTls.from_credentials(presented, get_domain_dns_name((ROOT,), presented.identity.trust_domain))


def build_controller_config(
    name: str, domain: str, directory: Path, root_key: bytes, replica: str = "r1", **sections: Any
) -> ControllerConfig:
    """Returns the settings of a controller that listens on any free port."""
    return ControllerConfig(
        ControllerSection(name, domain, directory, replica),
        TrustSection(root_key.hex(), directory / "key.pem"),
        ListenSection("127.0.0.1:0"),
        **sections,
    )


class ScriptedLinks(Links):
    """Links without sessions, whose state a test sets."""

    def __init__(self) -> None:
        super().__init__()
        #: The controllers that can be reached.
        self.up: set[str] = set()
        #: By controller, the monotonic time up to which its events are known.
        self.known_s: dict[str, float] = {}
        self.views: list[PeerView] = []
        #: The latest time of a peer's clock.
        self.latest_ms: int | None = None
        #: The controllers that execute forwarded writes. All others answer with `answer`.
        self.controllers: dict[str, Controller] = {}
        self.answer = b""
        #: The forwarded writes: controller, method, request.
        self.asked: list[tuple[str, str, bytes]] = []

    def link_up(self, controller: str) -> bool:
        return controller in self.up

    def in_sync_since_s(self, controller: str) -> float | None:
        return 0.0 if controller in self.up else None

    def measure_child_replay(self, controller: str) -> None:
        return None

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        return self.known_s.get(controller)

    def get_latest_clock_ms(self) -> int | None:
        return self.latest_ms

    def parent_has_returned_streams(self) -> bool:
        return True

    def peers(self) -> list[PeerView]:
        return self.views

    async def sync_now(self, timeout_s: float) -> AsyncGenerator[PeerView]:
        for view in self.views:
            yield view

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        self.asked.append((controller, method, request))
        if controller not in self.controllers:
            return self.answer
        return await self.controllers[controller].host.local_calls.execute(method, request, caller)


class Handlers:
    """The handlers of a controller's methods, such as `get_status`. They take a request and a `Caller`."""

    def __init__(self, host: Host) -> None:
        self._methods = host.listeners.services._methods.values()  # noqa: SLF001

    def __getattr__(self, name: str) -> Any:
        wanted = name.title().replace("_", "")
        return next(handler for method, handler in self._methods if method.name == wanted)


class Controller:
    """One replica of a controller. It runs from `start` to `stop`, or in an `async with`, and can be started again.

    With `scripted` links, it has no sessions with its peers. With `certificates`, its `stub` calls as an operator of
    the root's domain.
    """

    def __init__(
        self,
        config: ControllerConfig,
        signer: Ed25519Signer,
        features: Sequence[Feature] = FEATURES,
        *,
        scripted: ScriptedLinks | None = None,
        certificates: CertificateTree | None = None,
    ) -> None:
        self.config = config
        self.name, self.domain = config.controller.id, config.controller.domain
        self.directory = config.controller.data_dir
        self.signer = signer
        self.features = features
        self.certificates = certificates
        self.log_path = self.directory / "log.sqlite"
        #: Opens its log at each start.
        self.open_log: Callable[[], Log] = lambda: LeasedLog(self.log_path, uuid.uuid4().hex)
        self._scripted = scripted
        self._stack = contextlib.AsyncExitStack()

    # Start and stop.

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self, known_invalidations: KnownInvalidations | None = None, *, standby: bool = False) -> None:
        """Starts the replica, and waits until it serves and, unless it is a `standby`, is leader or has failed.

        With `known_invalidations`, it replays its whole log. Raises any startup error.
        """
        self.directory.mkdir(parents=True, exist_ok=True)
        self.log: Any = self.open_log()
        self._stack.push_async_callback(self.log.close)
        self.host = await self._stack.enter_async_context(
            assemble(
                self.config,
                self.features,
                log=self.log,
                signer=self.signer,
                links=self._scripted,
                known_invalidations=known_invalidations,
            )
        )
        self.replica, self.links = self.host.replica, self.host.links
        self.state, self.api = self.replica.state, Handlers(self.host)
        self.host.start()
        await self.host.wait_until_serving()
        operator = self.leaf(Kind.USER, "operator") if self.certificates else None
        self.channel = self._open_channel(operator)
        self.stub = Stub(self.channel)
        if not standby:
            await until(self._has_begun, f"the leadership of {self.name}")

    async def stop(self) -> None:
        """Stops the replica, and closes its channels."""
        await self._stack.aclose()

    def _has_begun(self) -> bool:
        lacks_genesis = self.config.trust.genesis and ROOT not in self.state.authority.records
        return self.host.failure.done() or (self.replica.is_leader and not lacks_genesis)

    # Time.

    @property
    def clock(self) -> Clock:
        """The clock of the test, which all its controllers share."""
        return Clock.running()

    async def idle(self) -> None:
        """Waits until the controller is idle, without advancing the clock."""
        await self.clock.idle()

    # Calls.

    @property
    def scripted(self) -> ScriptedLinks:
        """The controller's links, which must be scripted."""
        assert self._scripted is not None
        return self._scripted

    @property
    def address(self) -> str:
        """The listen address. A dynamically assigned port is known only after the start."""
        address = self.config.listen.address
        return f"127.0.0.1:{self.host.listeners.port}" if address.endswith(":0") else address

    def leaf(self, kind: Kind, name: str, domain: str = ROOT, **validity: Any) -> Credentials:
        """Issues a certificate."""
        assert self.certificates is not None
        return self.certificates.leaf(domain, kind, name, **validity).read()

    def channel_as(self, presented: Credentials | None) -> grpc.aio.Channel:
        """Returns a channel with a certificate, or the one of `stub`."""
        return self.channel if presented is None else self._open_channel(presented)

    def _open_channel(self, presented: Credentials | None) -> grpc.aio.Channel:
        channel = open_channel(self.address, (), client_tls(presented) if presented else None)
        self._stack.push_async_callback(channel.close)
        return channel

    async def create_policy(self, domain: str, policy: str, **fields: Any) -> Any:
        """Creates a policy with a client's call."""
        request = policy_pb2.CreatePolicyRequest(
            domain=domain, policy_id=policy, spec=policy_pb2.PolicySpec(version="v1"), **fields
        )
        return await self.stub.CreatePolicy(request, timeout=DEADLINE_S, metadata=PRINCIPAL)

    # Writes to its journal.

    async def submit[T](self, decide: Callable[[Proposal], T]) -> T:
        """Commits what `decide` drafts."""
        return (await self.replica.journal().submit(decide)).value

    async def write(self, key: Key, body: Any, principal: str = "user:alice", **options: Any) -> None:
        """Commits one event, like a client's write."""
        await self.submit(lambda p: p.write(*key, body, principal=principal, **options))

    async def write_genesis(self, root_signer: Ed25519Signer) -> None:
        """Creates a federation with this controller at its root."""
        genesis = sign_test_genesis(root_signer, self.name, self.signer)
        await self.write(Key(ROOT, f"domains/{ROOT}", GENESIS), genesis, f"controller:{self.name}")

    async def create_node(self, node: str, domain: str = ROOT, epoch: int = 1) -> None:
        """Registers a node."""

        def decide(proposal: Proposal) -> None:
            records: dict[Aspect, Any] = {
                EXISTENCE: records_pb2.Existence(exists=True),
                PLACEMENT: records_pb2.Placement(domain=domain, epoch=epoch),
                NODE_SPEC: node_pb2.NodeSpec(),
            }
            for aspect, body in records.items():
                proposal.write(domain, f"nodes/{node}", aspect, body, principal="user:test")

        await self.submit(decide)

    async def declare(
        self,
        domain: str,
        parent: str = ROOT,
        controller: str = "",
        *,
        master: str = "",
        signer: Ed25519Signer | None = None,
        autonomy: authority_pb2.Autonomy | None = None,
    ) -> None:
        """Declares a domain, by default with this controller as its master. Grants the key of its own `controller`."""
        declaration = DomainDeclaration(
            domain=domain,
            spec=domain_pb2.DomainSpec(parent=parent),
            master_of_record=master or self.name,
            level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
            controller=controller,
            public_key=(signer or Ed25519Signer.generate()).public_key if controller else b"",
            autonomy=autonomy or full_autonomy(),
        )
        await self.submit(
            lambda proposal: declare_domain(
                lambda d, s, a, body: proposal.write(d, s, a, body, principal="user:test"),
                declaration,
                self.state.authority.get_term(parent),
                proposal.wall_ms,
            )
        )

    async def publish_ca(self, domain: str) -> None:
        """Publishes a domain's CA from `certificates`."""
        assert self.certificates is not None
        known = to_der(self.certificates.authorities[domain].certificate)
        record = records_pb2.CertificateAuthority(domain=domain, certificates=[known])
        await self.write(Key(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY), record, "user:test")

    async def receive_from(self, other: Controller) -> None:
        """Receives all missing batches of the other controller's log, as in a sync session."""
        offset = 0
        while commits := await other.replica.read_commits(offset, 1 << 20):
            for commit in commits:
                for batch in commit.batches:
                    receipt = await self.submit(lambda p, batch=batch: p.receive(other.name, batch))
                    assert receipt in (ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE), receipt
            offset += len(commits)

    # State inspection.

    def body(self, domain: str, subject: str, aspect: Aspect) -> Any:
        """Returns the value of a record, or None."""
        winner = self.state.winner(Key(domain, subject, aspect))
        return winner.body() if winner is not None else None

    def audited(self, action: str) -> list[Any]:
        """Returns the audit records of one action that are known here."""
        records = [item.write.body() for item in self.state.audits]
        return [record for record in records if record.action == action]

    def has_policy(self, domain: str, policy: str) -> bool:
        """Returns whether a policy has arrived here."""
        return f"policies/{policy}" in set(self.state.iter_subjects(domain, "policies"))

    def session_up(self) -> bool:
        """Returns whether the session with the parent exchanges events, and the domain's authority has arrived."""
        parent, known = self.links.parent, self.state.authority.records
        return parent is not None and parent.session.phase.value == "syncing" and self.domain in known
