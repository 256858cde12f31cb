"""Reloads certificates when their files change, checks that listeners use them, and warns before they expire."""

import asyncio
import logging
import time
from collections.abc import Sequence

from controller.auth.client_identity import CertificateAuthenticator
from controller.readmodel.changes import Changes
from controller.scheduling.polling import wait_for_poll
from controller.scheduling.steady_clock import utc_now
from souverix.dial.dialer import Dialer, Unreachable
from souverix.trust.ca import RENEWAL_OVERDUE_FRACTION, compute_renewal_time
from souverix.trust.certificates import fingerprint, parse_der
from souverix.trust.errors import TrustError

_log = logging.getLogger(__name__)

#: Timeout for fetching the certificate from one of this process's listeners, in seconds.
PROBE_TIMEOUT_S = 5.0

#: Interval between repeated certificate expiry warnings, in seconds.
WARN_INTERVAL_S = 3600.0


class CertificateReloader:
    """Reloads the certificate files when they change. Runs on both the leader and standbys."""

    def __init__(self, authenticator: CertificateAuthenticator, changes: Changes, addresses: Sequence[str]) -> None:
        self._credentials = authenticator.credentials
        self._authenticator = authenticator
        self._changes = changes
        self._addresses = addresses
        self._logged_problem = ""
        self._next_warning_s = 0.0
        self._reload_requested = asyncio.Event()

    def request_reload(self) -> None:
        """Reloads the files without waiting for the next poll. Call this after replacing them."""
        self._reload_requested.set()

    async def run(self) -> None:
        """Polls the certificate files and forwards commits to the authenticator until cancelled."""
        with self._changes.listen(self._authenticator.on_commit):
            while True:
                self._warn_of_expiry()
                await wait_for_poll(self._reload_requested)
                if self._reload():
                    for address in self._addresses:
                        await self._probe(address)

    def _reload(self) -> bool:
        """Reloads the certificate files and returns whether they changed. A repeated error is logged only once."""
        try:
            renewed = self._credentials.reload()
        except TrustError as error:
            if str(error) != self._logged_problem:
                self._logged_problem = str(error)
                _log.error("failed to reload certificates", extra={"error": str(error)})
            return False
        self._logged_problem = ""
        if renewed:
            self._next_warning_s = 0.0
            # The trusted CAs may have changed too.
            self._authenticator.recheck()
        return renewed

    async def _probe(self, address: str) -> None:
        """Logs whether a listener serves the new certificate, because gRPC can silently keep the old certificate."""
        credentials = self._credentials.current
        expected_fingerprint = fingerprint(credentials.leaf)
        try:
            async with Dialer(environment={}) as dialer:
                _, certificate = await dialer.fetch_certificate(
                    [address], credentials.controller_name(), PROBE_TIMEOUT_S
                )
            presented_fingerprint = fingerprint(parse_der(certificate))
        except (Unreachable, TrustError) as error:
            _log.warning("failed to probe the listener certificate", extra={"error": str(error)})
            return
        if presented_fingerprint == expected_fingerprint:
            _log.info("certificate renewed", extra={"fingerprint": presented_fingerprint})
        else:
            _log.error(
                "listener is not serving the certificate that is on disk",
                extra={"fingerprint": presented_fingerprint, "expected": expected_fingerprint},
            )

    def _warn_of_expiry(self) -> None:
        leaf = self._credentials.current.leaf
        now_s = time.monotonic()
        if utc_now() < compute_renewal_time(leaf, 1 - RENEWAL_OVERDUE_FRACTION) or now_s < self._next_warning_s:
            return
        self._next_warning_s = now_s + WARN_INTERVAL_S
        _log.warning("certificate renewal is overdue", extra={"valid_until": leaf.not_valid_after_utc.isoformat()})
