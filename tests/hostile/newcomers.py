"""Hostile machines that try to enroll with a one-time token and a CSR. `attack` adds the random mutations.

A controller's enrollment service runs in this process, with its log, CA and clock. Its tokens and enrollments must not
change.
"""

import asyncio
import hashlib
import itertools
import random
import threading
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError

from controller.app import assemble
from controller.auth.active_calls import ClientRejected
from controller.auth.caller import Caller
from controller.config.file import load_config
from controller.features.enrollment.api import EnrollmentMethods, JoinTokenMethods
from controller.features.enrollment.listener import EnrollmentListener
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.enrollments import TokenApplicant, admit
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.enrollment.stages import EnrollmentStage
from controller.fleet.state_view import timestamp
from controller.rpc.host import Host
from federation.errors import InvalidWrite
from federation.events.aspects import JOIN_TOKEN
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.trust.ca import new_csr, verify_csr
from souverix.trust.certificates import to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, public_key_hash
from souverix.v1 import enrollment_pb2
from tests.hostile.in_process import InProcess
from tests.hostile.mutations import mutate
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup

#: Maximum duration of a call or a step of the controller in seconds.
TIMEOUT_S = 30.0

#: Length of input that is far too long or too deep.
DEEP = 100_000

#: The number of requests with a single mutated field. Byte-level mutations usually invalidate the whole message.
FIELDS_SPOILED = 600

DOMAIN = "global"

Request = join_pb2.EnrollRequest


class _Thread:
    """An event loop in its own thread, in which the controller runs."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def run[T](self, step: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(step, self._loop).result(TIMEOUT_S)

    def end(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(TIMEOUT_S)
        self._loop.close()


class _Newcomers(InProcess):
    """Machines with a token: one that repeats its request, and a new one."""

    def __init__(self, thread: _Thread, host: Host) -> None:
        assert host.issuer is not None
        self._thread = thread
        self._replica = host.replica
        self._issuer = host.issuer
        self._service = host.get(EnrollmentListener).service
        #: Each case has its own address, because the controller rate-limits failures per address.
        self._hosts = itertools.count(1)
        self._secrets = {name: hashlib.sha256(name.encode()).digest() for name in _TOKENS}
        thread.run(self._issue_tokens())
        self._request = new_csr(new_tls_key())
        self.originals: Sequence[bytes] = [
            self._build_request("spent", "edge-7"),
            self._build_request("open", "edge-8"),
        ]
        if self._answer(self.originals[0]) != "ACCEPTED":
            raise AssertionError("the first machine was not let in")

    async def _issue_tokens(self) -> None:
        journal = self._replica.journal()
        await journal.submit(self._write_tokens)

    def _write_tokens(self, proposal: Proposal) -> None:
        for name, (node, ends_in_ms) in _TOKENS.items():
            record = tokens.Record(
                spec=enrollment_pb2.JoinTokenSpec(
                    kind=enrollment_pb2.ENROLLMENT_KIND_NODE,
                    node=node,
                    expire_time=timestamp(proposal.wall_ms + ends_in_ms),
                ),
                secret_hash=tokens.hash_secret(self._secrets[name]),
                create_principal="user:operator",
                create_time=timestamp(proposal.wall_ms),
                revoked=name == "revoked",
            )
            subject = f"{tokens.COLLECTION}/{name}"
            proposal.write(DOMAIN, subject, JOIN_TOKEN, record, principal="user:operator")

    def _build_request(
        self, name: str, node: str, request: bytes | None = None, domain: str = DOMAIN, secret: bytes | None = None
    ) -> bytes:
        token = tokens.format_token(domain, name, secret or self._secrets[name])
        asked = Request(token=token, node=node, request=request or self._request)
        return asked.SerializeToString()

    def crafted(self) -> Iterator[bytes]:
        another = new_csr(new_tls_key())
        yield self._build_request("spent", "edge-7", another)
        yield self._build_request("spent", "edge-9")
        yield self._build_request("open", "edge-9")
        yield self._build_request("open", "edge-7")
        yield self._build_request("expired", "edge-9")
        yield self._build_request("revoked", "edge-9")
        # Valid for any new name, but not for the name of an existing machine.
        yield self._build_request("any", "edge-7", another)
        yield self._build_request("open", "edge-8", domain="region-a")
        yield self._build_request("open", "edge-8", secret=bytes(32))
        yield self._build_request("open", "edge-8", secret=self._secrets["spent"])
        yield self._build_request("none", "edge-8", secret=self._secrets["open"])
        for node in ("", "../edge-8", "Edge-8", "edge-8\n", "e" * 64, "ё"):
            yield self._build_request("open", node)
        spoiled = self._request[:-4] + bytes(4)
        for request in (spoiled, self._request * 2, b"\x30\x80" * DEEP, bytes(5_000_000)):
            yield self._build_request("open", "edge-8", request)
        yield from self._mutated_requests()
        genuine = Request.FromString(self.originals[1])
        for token in ("", ".", "." * DEEP, genuine.token.upper(), genuine.token + "\n", "a" * 10**7):
            yield Request(token=token, node="edge-8", request=self._request).SerializeToString()
        yield b""

    def _mutated_requests(self) -> Iterator[bytes]:
        rng = random.Random(FIELDS_SPOILED)
        for _ in range(FIELDS_SPOILED):
            asked = Request.FromString(rng.choice(self.originals))
            match rng.randrange(3):
                case 0:
                    token = mutate(rng, asked.token.encode(), [b"global.open."])
                    asked.token = token.decode("latin-1")
                case 1:
                    node = mutate(rng, asked.node.encode(), [b"edge-7edge-8"])
                    asked.node = node.decode("latin-1")
                case _:
                    asked.request = mutate(rng, asked.request, [self._request])
            yield asked.SerializeToString()

    def is_same(self, data: bytes, original: bytes) -> bool:
        try:
            received, meant = Request.FromString(data), Request.FromString(original)
        except DecodeError:
            return False
        return (received.token, received.node, received.request) == (meant.token, meant.node, meant.request)

    def take(self, data: bytes) -> str:
        return self._answer(data)

    def _answer(self, data: bytes) -> str:
        try:
            asked = Request.FromString(data)
        except DecodeError:
            return "UNDECODABLE"
        number = next(self._hosts)
        host = f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"
        try:
            self._thread.run(self._service.enroll(asked, Caller("user:anonymous", f"ipv4:{host}:1")))
        except (EnrollmentRejected, InvalidWrite, ClientRejected) as error:
            return error.reason
        return "ACCEPTED"

    def is_genuine(self, original: bytes) -> bool:
        """Runs the service's checks without writing, because a write would consume an unused token."""
        asked = Request.FromString(original)
        key = verify_csr(asked.request)
        newcomer = TokenApplicant(asked.node, tokens.parse_token(asked.token), public_key_hash(key), "here")

        def certificate(kind: Kind) -> bytes:
            return to_der(self._issuer.issue(key, kind, asked.node))

        now_ms = int(datetime.now(UTC).timestamp() * 1000)
        outcome = admit(self._replica.state, newcomer, DOMAIN, now_ms, 0, certificate, is_open=True)
        return outcome.stage is EnrollmentStage.ISSUED

    def state(self) -> object:
        """Returns the values of all tokens and enrollments that change with each write."""
        state_view = self._replica.state
        return [
            (subject, kind.etag(state_view, DOMAIN, subject))
            for kind in (JoinTokenMethods.kind, EnrollmentMethods.kind)
            for subject in sorted(state_view.iter_subjects(DOMAIN, kind.collection))
        ]


#: The node of a token, and its expiry.
_TOKENS = {
    "spent": ("edge-7", tokens.DEFAULT_LIFETIME_MS),
    "open": ("edge-8", tokens.DEFAULT_LIFETIME_MS),
    "any": ("", tokens.DEFAULT_LIFETIME_MS),
    "expired": ("", -1),
    "revoked": ("", tokens.DEFAULT_LIFETIME_MS),
}


@contextmanager
def newcomers(directory: Path) -> Iterator[_Newcomers]:
    """Runs the controller of a root domain that enrolls machines."""
    plan = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
    layout = LocalFederation(directory / "federation", [plan], setup=Setup.OFFLINE_CA, enrolling=[DOMAIN])
    layout.lay_out()
    thread = _Thread()
    alive = assemble(load_config(layout.config_path(DOMAIN)))
    try:
        host = thread.run(_start_host(alive))
        try:
            yield _Newcomers(thread, host)
        finally:
            thread.run(_stop_host(alive))
    finally:
        thread.end()


async def _start_host(alive: Any) -> Host:
    host: Host = await alive.__aenter__()
    host.start()
    replica = host.replica
    with replica.changes.subscribe() as subscription:
        async with asyncio.timeout(TIMEOUT_S):
            while not (replica.is_leader and DOMAIN in replica.state.authority.records):
                await subscription.next(timeout_s=1.0)
    return host


async def _stop_host(alive: Any) -> None:
    await alive.__aexit__(None, None, None)
