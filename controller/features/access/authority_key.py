"""Finds out, also while nobody asks for a certificate, whether the authority's key in a PKCS#11 token can sign."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress

from controller.fleet.attention.signals import CaKeySignal
from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from souverix.pkcs11.keys import Pkcs11Key
from souverix.trust.errors import KeyUnavailable
from souverix.trust.files import ReloadedCredentials

_log = logging.getLogger(__name__)

#: Seconds between two test signatures. They also keep the session open.
CHECK_INTERVAL_S = 10.0


class AuthorityKeyMonitor:
    """Runs on every replica: each needs the key for its own certificate."""

    def __init__(self, issuer: Issuer, credentials: ReloadedCredentials) -> None:
        self._issuer = issuer
        self._credentials = credentials

    async def run(self) -> None:
        """Tests the key until cancelled. Only a test ends a problem: under overload, some calls still succeed."""
        issuer, logged = self._issuer, ""
        while True:
            with suppress(CaUnavailable, KeyUnavailable):
                if isinstance(key := issuer.authority().key, Pkcs11Key):
                    await issuer.sign(key.check)
                issuer.queue.problem = ""
            if logged != issuer.queue.problem:
                if logged := issuer.queue.problem:
                    _log.error("failed to sign with the authority's key", extra={"error": logged})
                else:
                    _log.info("signed with the authority's key again")
            await asyncio.sleep(CHECK_INTERVAL_S)

    def signals(self) -> Iterator[CaKeySignal]:
        """Yields the problem of the key, if it has one."""
        stopped_by = self._issuer.queue.problem
        if problem := stopped_by or min(self._issuer.key_problems.values(), default=""):
            own_end = self._credentials.current.leaf.not_valid_after_utc
            yield CaKeySignal(problem, bool(stopped_by), own_end)
