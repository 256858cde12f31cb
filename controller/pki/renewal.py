"""Renews the controller's own certificate, if the controller has its domain's CA.

`controller.features.access.certificates` then reloads the files, just as it does after a manual replacement.
"""

from __future__ import annotations

import asyncio
import logging
import os

from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from controller.pki.key_store import KeyStore
from souverix.trust.ca import RENEWAL_FRACTION, compute_renewal_time, is_from_future, issue_time
from souverix.trust.certificates import fingerprint
from souverix.trust.errors import TrustError
from souverix.trust.files import ReloadedCredentials
from souverix.trust.keys import new_tls_key, to_pem

_log = logging.getLogger(__name__)

#: Interval between checks for whether renewal is due. It adds to the duration of a CA rotation.
CHECK_INTERVAL_S = 2.0


class ControllerCertificateRenewer:
    """Renews the controller's certificate in the key store. Runs on every replica, because each has its own."""

    def __init__(self, issuer: Issuer, credentials: ReloadedCredentials, store: KeyStore) -> None:
        self._issuer = issuer
        self._credentials = credentials
        self._store = store
        #: The error from the last attempt. Empty if it succeeded.
        self.problem = ""

    def blocker(self) -> str:
        """Returns why renewal would fail, even if it is not yet due, or "" if no problem is known."""
        keys = self._store.directory
        directory = keys if keys.exists() else keys.parent
        if not os.access(directory, os.W_OK):
            return f"{directory} is not writable; make the controller's user its owner"
        return self.problem

    async def run(self) -> None:
        """Checks and renews until cancelled."""
        while True:
            try:
                if self._is_due():
                    await asyncio.to_thread(self._renew)
                self.problem = ""
            except (CaUnavailable, TrustError) as error:
                if str(error) != self.problem:
                    self.problem = str(error)
                    _log.error("failed to renew the controller's certificate", extra={"error": str(error)})
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _is_due(self) -> bool:
        leaf, now = self._credentials.current.leaf, self._issuer.now()
        return (
            now >= compute_renewal_time(leaf)
            or now >= issue_time(leaf) + self._issuer.controller_lifetime * RENEWAL_FRACTION
            or is_from_future(leaf, now)  # Issued while the clock was ahead.
            or self._issuer.has_ca_changed_since(leaf)
        )

    def _renew(self) -> None:
        self._issuer.check_published()
        key = new_tls_key()
        certificates = self._issuer.issue_own(key.public_key())
        roots, root = self._credentials.current.roots, self._issuer.current_ca().certificates[-1]
        if root not in roots:  # This replica was offline during a root CA rotation.
            self._store.write_roots((*roots, root))
        self._store.write_identity(to_pem(key), certificates)
        _log.info("renewed the controller's certificate", extra={"fingerprint": fingerprint(certificates[0])})
