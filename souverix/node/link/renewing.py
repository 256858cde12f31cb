"""Automatically renews an agent's or relay's certificate after two thirds of its lifetime.

A certificate outside its validity period is recovered through the enrollment listener. It may have expired, or it may
not be valid yet because the issuer's clock was fast. This module only replaces the certificate file; other modules
detect the change and reconnect.

A CA rotation makes renewal due immediately. A machine that missed a rotation cannot connect, so while its connections
fail, it asks the enrollment listener whether the CAs have changed or its domain has moved.
"""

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
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.listener import CALL_TIMEOUT_S, OPTIONS, IssuedChain, format_rpc_error, verify_issued_certificate
from souverix.node.clock import wait_for_any
from souverix.node.link.certificates import AgentCertificate
from souverix.node.link.joining import Sign, build_signed_request, find_own_controller, recover
from souverix.node.link.signing import next_key
from souverix.node.logs import EventLog
from souverix.trust.ca import EARLIEST_RENEWAL_FRACTION, compute_renewal_time, issue_time
from souverix.trust.certificates import to_der
from souverix.trust.channels import ClientTls
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.keys import TlsKey

POLL_S = 30.0
"""Interval in seconds for checking whether renewal is due."""

INITIAL_PAUSE_S = 30.0
MAX_PAUSE_S = 900.0
"""Initial and maximum retry delay in seconds. The delay doubles, which allows about 30 attempts in eight hours."""

MAX_WAIT_FRACTION = 1 / 20
"""Maximum wait between checks or attempts, as a fraction of the certificate lifetime. Matters only for short
lifetimes.
"""

MAX_RECOVERY_PAUSE_S = 120.0
"""Maximum retry delay while the certificate is invalid, because the node is locked out until a retry succeeds."""

INITIAL_TRUST_CHECK_DELAY_S = 10.0
"""Initial delay in seconds between a connection failure and asking the enrollment listener for CA changes.

It doubles up to `MAX_PAUSE_S`. Most outages are failovers, which end within this delay.
"""

RENEWAL_JITTER = 0.25
"""Renewal jitter as a fraction of the remaining lifetime, so that machines enrolled together do not renew together."""


@dataclass(eq=False)
class Renewer:
    """Renews one certificate before it expires.

    `to_server` returns the TLS configuration for `addresses`. `enrollment` lists the enrollment listeners used to
    recover an expired certificate; if it is empty, recovery is manual. `on_rejected` is called when a controller
    rejects a request. `sign_as_agent` is required to recover a certificate whose CA was withdrawn.
    """

    certificate: AgentCertificate
    to_server: Callable[[], ClientTls]
    addresses: Sequence[str]
    enrollment: Sequence[str]
    random_source: Callable[[], float]
    on_rejected: Callable[[], None] = lambda: None
    sign_as_agent: Sign | None = None

    def __post_init__(self) -> None:
        self._log = EventLog(self.certificate.identity.name)

    async def run(self, stop: asyncio.Event) -> None:
        """Renews the certificate whenever it is due, until `stop` is set."""
        async with asyncio.TaskGroup() as tasks:
            trust_poller = tasks.create_task(self._poll_trust_changes())
            await self._renew_when_due(stop)
            await stop.wait()
            trust_poller.cancel()

    async def _poll_trust_changes(self) -> None:
        """Polls the enrollment listener for CA changes and domain moves while connections fail. Runs until
        cancelled.
        """
        connect_failing, pause_s = self.certificate.is_connect_failing, INITIAL_TRUST_CHECK_DELAY_S
        while True:
            if not connect_failing.is_set():
                pause_s = INITIAL_TRUST_CHECK_DELAY_S
                await connect_failing.wait()
            await asyncio.sleep(pause_s * (0.5 + self.random_source() / 2))
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
            if connect_failing.is_set() and self.enrollment:
                try:
                    controller = await find_own_controller(self.enrollment, self.certificate.current())
                except JoinUnavailable:
                    continue  # The failed connection attempts already log this.
                except JoinRejected as error:
                    self._log.error("trust_update_failed", cause=error)
                else:
                    if controller.path == self.certificate.current().path:
                        self.certificate.apply_trust_bundle(controller.bundle)
                    else:
                        self._log.info("domain_moved", domain=controller.path[-1])
                        self.certificate.is_outdated.set()

    async def _renew_when_due(self, stop: asyncio.Event) -> None:
        if not self.certificate.is_replaceable:
            self._log.warning(
                "renewal_failed", cause="automatic renewal requires the certificate and key to be in the same file"
            )
            return
        backoff_s, jitter = INITIAL_PAUSE_S, self.random_source() * RENEWAL_JITTER
        while not stop.is_set():
            leaf = self.certificate.current().leaf
            due_time = compute_renewal_time(leaf)
            due_time += (leaf.not_valid_after_utc - due_time) * jitter
            wait_s, outdated = POLL_S, self.certificate.is_outdated
            if datetime.now(UTC) >= due_time or _is_outside_validity(leaf) or outdated.is_set():
                if await self.renew():
                    backoff_s, jitter = INITIAL_PAUSE_S, self.random_source() * RENEWAL_JITTER
                else:
                    if _is_outside_validity(leaf) or outdated.is_set():
                        backoff_s = min(backoff_s, MAX_RECOVERY_PAUSE_S)
                    wait_s = backoff_s * (0.5 + self.random_source() / 2)
                    backoff_s = min(2 * backoff_s, MAX_PAUSE_S)
            lifetime_s = (leaf.not_valid_after_utc - issue_time(leaf)).total_seconds()
            wait_s = min(wait_s, max(1.0, lifetime_s * MAX_WAIT_FRACTION))
            await wait_for_any(stop, *(() if outdated.is_set() else (outdated,)), timeout_s=wait_s)

    async def prepare_pause(self, pause_s: float) -> float:
        """Renews the certificate early if it would become due before the next scheduled connection.

        Returns `pause_s`, shortened if necessary so that the agent reconnects when renewal is due. Even if the node's
        clock is wrong, a shortened pause lasts between one third and two thirds of the certificate lifetime.
        """
        if not self.certificate.is_replaceable:
            return pause_s
        leaf, now = self.certificate.current().leaf, datetime.now(UTC)
        is_due = (compute_renewal_time(leaf) - now).total_seconds() < pause_s
        if is_due and now >= compute_renewal_time(leaf, EARLIEST_RENEWAL_FRACTION) and await self.renew():
            leaf = self.certificate.current().leaf
        due_time = compute_renewal_time(leaf)
        start_time = min(
            max(datetime.now(UTC), issue_time(leaf)), compute_renewal_time(leaf, EARLIEST_RENEWAL_FRACTION)
        )
        return min(pause_s, (due_time - start_time).total_seconds())

    async def renew(self) -> bool:
        """Renews the certificate through the first address that responds. Returns whether renewal succeeded."""
        old_credentials = self.certificate.current()
        key = next_key(old_credentials)
        addresses, request_certificate = self.addresses, self._request_renewal
        is_rejected = self.certificate.is_outdated.is_set() and self.certificate.is_connect_failing.is_set()
        if _is_outside_validity(old_credentials.leaf) or (is_rejected and self.enrollment):
            addresses, request_certificate = self.enrollment, self._recover
            if not addresses:
                self._log.error(
                    "certificate_invalid",
                    cause="automatic recovery requires --enrollment HOST:PORT; set it or run `souverix-node recover`",
                )
                return False
        try:
            issued_chain = await request_certificate(addresses, old_credentials, key)
        except (JoinRejected, JoinUnavailable) as error:
            self._log.warning("renewal_failed", controller=",".join(addresses), cause=error)
            if isinstance(error, JoinRejected):
                self.on_rejected()
            return False
        if self.certificate.current().leaf != old_credentials.leaf:
            # The certificate was replaced concurrently. Keep it, because it may be for new TPM keys.
            return True
        try:
            self.certificate.replace(
                Credentials(key, issued_chain.certificates, issued_chain.roots, old_credentials.tpm_keys)
            )
        except TrustError as error:
            self._log.error("renewal_failed", cause=error)
            return False
        return True

    async def _recover(self, addresses: Sequence[str], old_credentials: Credentials, key: TlsKey) -> IssuedChain:
        return await recover(addresses, old_credentials, key, self.sign_as_agent)

    async def _request_renewal(
        self, addresses: Sequence[str], old_credentials: Credentials, key: TlsKey
    ) -> IssuedChain:
        request, signature = await build_signed_request(old_credentials, key, b"")
        call_request = renewal_pb2.RenewCertificateRequest(
            certificate=to_der(old_credentials.leaf), request=request, signature=signature
        )

        async def send_request(connection: Connection) -> Any:
            stub = renewal_pb2_grpc.RenewalServiceStub(connection.channel)
            return await stub.RenewCertificate(call_request, timeout=CALL_TIMEOUT_S)

        try:
            async with Dialer(OPTIONS) as dialer:
                response = await dialer.call_with_failover(addresses, self.to_server(), send_request)
        except grpc.aio.AioRpcError as error:
            raise JoinUnavailable(format_rpc_error(error)) from error
        identity = old_credentials.identity
        return verify_issued_certificate(
            response.issued, old_credentials.roots, key, (identity.kind,), old_credentials.path, identity.name
        )


def _is_outside_validity(leaf: x509.Certificate) -> bool:
    return not leaf.not_valid_before_utc <= datetime.now(UTC) <= leaf.not_valid_after_utc
