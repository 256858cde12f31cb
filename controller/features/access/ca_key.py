"""Periodically tests a CA key in a PKCS#11 token, to detect failures before a certificate is requested."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress

from controller.fleet.attention.signals import CaKeySignal
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from controller.scheduling.polling import until_next_poll_s
from souverix.pkcs11.keys import Pkcs11Key
from souverix.trust.errors import KeyUnavailable
from souverix.trust.files import ReloadedCredentials

_log = logging.getLogger(__name__)

#: Interval between test signatures, in seconds. The tests also keep the PKCS#11 session alive.
CHECK_INTERVAL_S = 10.0


class CaKeyMonitor:
    """Monitors the CA key. Runs on every replica, because standbys also need the key to renew their certificates."""

    def __init__(self, issuer: Issuer, credentials: ReloadedCredentials) -> None:
        self._issuer = issuer
        self._credentials = credentials

    async def run(self) -> None:
        """Tests the key periodically until cancelled.

        Only a successful test clears a recorded error, because an overloaded token still completes some requests.
        """
        issuer, logged_error = self._issuer, ""
        while True:
            with suppress(CaUnavailable, KeyUnavailable):
                if isinstance(key := issuer.current_ca().key, Pkcs11Key):
                    await issuer.sign(key.check)
                issuer.queue.problem = ""
            if logged_error != issuer.queue.problem:
                if logged_error := issuer.queue.problem:
                    _log.error("failed to sign with the CA key", extra={"error": logged_error})
                else:
                    _log.info("CA key is available again")
            await asyncio.sleep(until_next_poll_s(CHECK_INTERVAL_S))

    def signals(self) -> Iterator[CaKeySignal]:
        """Yields a signal if the CA key currently has a problem."""
        signing_error = self._issuer.queue.problem
        if problem := signing_error or min(self._issuer.key_problems.values(), default=""):
            own_expiry = self._credentials.current.leaf.not_valid_after_utc
            yield CaKeySignal(problem, bool(signing_error), own_expiry)
