"""Renews the certificate of an agent or a relay automatically, after two thirds of its lifetime.

If the certificate is not valid now, it is recovered at the enrollment listener. It may have expired, or it may start in
the future because a clock was ahead when it was issued. This module only replaces the file. Other modules see the new
certificate there, and change their streams.

A rotation makes a certificate due at once. A machine that has missed one cannot connect. So while its dials fail, it
asks the enrollment listener whether roots or authorities have changed, or its domain has moved.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import grpc
import grpc.aio
from cryptography import x509

from souverix.agent.v1 import renewal_pb2, renewal_pb2_grpc
from souverix.dial.dialer import Connection, Dialer
from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.join.listener import (
    CALL_TIMEOUT_S,
    OPTIONS,
    IssuedChain,
    check_issued,
    format_rpc_error,
)
from souverix.node.clock import wait_for_any
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.joining import Sign, own_controller, recover, signed_request
from souverix.node.link.signing import next_key
from souverix.node.logs import EventLog
from souverix.trust.authority import RENEWABLE_AT, issue_time, renewal_time
from souverix.trust.certificates import to_der
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.keys import TlsKey

POLL_S = 30.0
"""How often, in seconds, the renewer checks whether the certificate is due."""

INITIAL_PAUSE_S = 30.0
MAX_PAUSE_S = 900.0
"""Pauses after a failure, in seconds. They double, which gives about thirty attempts in eight hours."""

MAX_WAIT_SHARE = 1 / 20
"""Longest wait between two checks or attempts, as a fraction of the lifetime. It only affects short lifetimes."""

MAX_RECOVERY_PAUSE_S = 120.0
"""Longest pause while the certificate is not valid. The node is locked out until it asks again."""

INITIAL_DOUBT_S = 10.0
"""Longest time for which dials fail before the enrollment listener is asked, in seconds. It doubles up to
`MAX_PAUSE_S`. Most outages are fail-overs, and are over by then."""

SPREAD = 0.25
"""Fraction of the remaining lifetime over which machines that were enrolled together spread their renewals."""


@dataclass(eq=False)
class Renewer:
    """Keeps one certificate valid.

    `to_server` returns the TLS settings for `addresses`. `enrollment` are the addresses of listeners where an expired
    certificate is recovered; without them, a person must do it. `refused` is called if a controller refuses.
    `sign_as_agent` is needed to recover a certificate whose authority is withdrawn.
    """

    certificate: AgentCertificate
    to_server: Callable[[], ClientTls]
    addresses: Sequence[str]
    enrollment: Sequence[str]
    chance: Callable[[], float]
    refused: Callable[[], None] = lambda: None
    sign_as_agent: Sign | None = None

    def __post_init__(self) -> None:
        self._log = EventLog(self.certificate.identity.name)

    async def run(self, stop: asyncio.Event) -> None:
        """Renews until `stop` is set."""
        async with asyncio.TaskGroup() as tasks:
            catching_up = tasks.create_task(self._catch_up())
            await self._renew_when_due(stop)
            await stop.wait()
            catching_up.cancel()

    async def _catch_up(self) -> None:
        """Asks the enrollment listener for roots and authorities while dials fail, until cancelled."""
        in_doubt, pause_s = self.certificate.is_in_doubt, INITIAL_DOUBT_S
        while True:
            if not in_doubt.is_set():
                pause_s = INITIAL_DOUBT_S
                await in_doubt.wait()
            await asyncio.sleep(pause_s * (0.5 + self.chance() / 2))
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
            if in_doubt.is_set() and self.enrollment:
                try:
                    verified = await own_controller(self.enrollment, self.certificate.current())
                except JoinUnavailable:
                    continue  # The failed dials are logged, and say the same.
                except JoinRefused as error:
                    self._log.error("trust_update_failed", cause=error)
                else:
                    if verified.path == self.certificate.current().path:
                        self.certificate.follow(verified.bundle)
                    else:
                        self._log.info("domain_moved", domain=verified.path[-1])
                        self.certificate.is_outdated.set()

    async def _renew_when_due(self, stop: asyncio.Event) -> None:
        if not self.certificate.is_replaceable:
            self._log.warning("renewal_failed", cause="certificate and key lie in two files")
            return
        pause_s, part = INITIAL_PAUSE_S, self.chance() * SPREAD
        while not stop.is_set():
            leaf = self.certificate.current().leaf
            due = renewal_time(leaf)
            due += (leaf.not_valid_after_utc - due) * part
            wait_s, outdated = POLL_S, self.certificate.is_outdated
            if datetime.now(UTC) >= due or _is_unusable(leaf) or outdated.is_set():
                if await self.renew():
                    pause_s, part = INITIAL_PAUSE_S, self.chance() * SPREAD
                else:
                    if _is_unusable(leaf) or outdated.is_set():
                        pause_s = min(pause_s, MAX_RECOVERY_PAUSE_S)
                    wait_s = pause_s * (0.5 + self.chance() / 2)
                    pause_s = min(2 * pause_s, MAX_PAUSE_S)
            lifetime_s = (leaf.not_valid_after_utc - issue_time(leaf)).total_seconds()
            wait_s = min(wait_s, max(1.0, lifetime_s * MAX_WAIT_SHARE))
            await wait_for_any(stop, *(() if outdated.is_set() else (outdated,)), timeout_s=wait_s)

    async def prepare_pause(self, pause_s: float) -> float:
        """For an agent that connects at intervals: renews now if the certificate would be due during a pause.

        Returns the pause in seconds, or a shorter one that ends when the certificate is due. Whatever the node's clock
        shows, that is after one third of a lifetime at the earliest, and after two thirds at the latest.
        """
        if not self.certificate.is_replaceable:
            return pause_s
        leaf, now = self.certificate.current().leaf, datetime.now(UTC)
        is_due = (renewal_time(leaf) - now).total_seconds() < pause_s
        if is_due and now >= renewal_time(leaf, RENEWABLE_AT) and await self.renew():
            leaf = self.certificate.current().leaf
        due = renewal_time(leaf)
        start = min(max(datetime.now(UTC), issue_time(leaf)), renewal_time(leaf, RENEWABLE_AT))
        return min(pause_s, (due - start).total_seconds())

    async def renew(self) -> bool:
        """Renews now, at the first address that answers. Returns whether it succeeded."""
        old = self.certificate.current()
        key = next_key(old)
        addresses, call = self.addresses, self._request_renewal
        is_refused = self.certificate.is_outdated.is_set() and self.certificate.is_in_doubt.is_set()
        if _is_unusable(old.leaf) or (is_refused and self.enrollment):
            addresses, call = self.enrollment, self._recover
            if not addresses:
                self._log.error(
                    "certificate_invalid",
                    cause="name the enrollment listener (--enrollment HOST:PORT), or run souverix-node recover",
                )
                return False
        try:
            issued = await call(addresses, old, key)
        except (JoinRefused, JoinUnavailable) as error:
            self._log.warning("renewal_failed", controller=",".join(addresses), cause=error)
            if isinstance(error, JoinRefused):
                self.refused()
            return False
        if self.certificate.current().leaf != old.leaf:
            return True  # It was replaced meanwhile, perhaps for keys in a TPM, which must not be lost.
        try:
            self.certificate.replace(
                Credentials(key, issued.certificates, issued.roots, old.tpm_keys)
            )
        except TrustError as error:
            self._log.error("renewal_failed", cause=error)
            return False
        return True

    async def _recover(
        self, addresses: Sequence[str], old: Credentials, key: TlsKey
    ) -> IssuedChain:
        return await recover(addresses, old, key, self.sign_as_agent)

    async def _request_renewal(
        self, addresses: Sequence[str], old: Credentials, key: TlsKey
    ) -> IssuedChain:
        request, signature = await signed_request(old, key, b"")
        call_request = renewal_pb2.RenewCertificateRequest(
            certificate=to_der(old.leaf), request=request, signature=signature
        )

        async def ask(connection: Connection) -> Any:
            stub = renewal_pb2_grpc.RenewalServiceStub(connection.channel)
            return await stub.RenewCertificate(call_request, timeout=CALL_TIMEOUT_S)

        try:
            async with Dialer(OPTIONS) as dialer:
                answer = await dialer.ask(addresses, self.to_server(), ask)
        except grpc.aio.AioRpcError as error:
            raise JoinUnavailable(format_rpc_error(error)) from error
        identity = old.identity
        return check_issued(
            answer.issued, old.roots, key, (identity.kind,), old.path, identity.name
        )


def _is_unusable(leaf: x509.Certificate) -> bool:
    return not leaf.not_valid_before_utc <= datetime.now(UTC) <= leaf.not_valid_after_utc
