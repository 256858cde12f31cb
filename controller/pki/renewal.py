"""Renews the controller's own certificate, if the controller has its domain's CA.

`controller.features.access.certificates` then reloads the files, just as it does after a manual replacement.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from datetime import datetime

from controller.fleet.enrollment.errors import CaUnavailable
from controller.pki.issuing import Issuer
from controller.pki.key_sharing import KeySharing
from controller.scheduling.polling import wait_for_poll
from souverix.trust.ca import RENEWAL_FRACTION, compute_renewal_time, is_from_future, issue_time
from souverix.trust.certificates import fingerprint
from souverix.trust.errors import TrustError
from souverix.trust.files import ReloadedCredentials
from souverix.trust.keys import new_tls_key, to_pem

_log = logging.getLogger(__name__)

#: Delay before the next check after an attempt to renew, for example while a new CA has yet to be published.
RETRY_S = 2.0


class ControllerCertificateRenewer:
    """Renews the controller's certificate in the key store. Runs on every replica, because each has its own.

    `on_renewed` is called after the files have been replaced.
    """

    def __init__(
        self, issuer: Issuer, credentials: ReloadedCredentials, keys: KeySharing, on_renewed: Callable[[], None]
    ) -> None:
        self._issuer = issuer
        self._credentials = credentials
        self._keys = keys
        self._store = keys.store
        self._on_renewed = on_renewed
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
        keys_changed = asyncio.Event()
        with self._keys.listen(keys_changed.set):
            while True:
                try:
                    while not self._is_due():
                        self.problem = ""
                        await wait_for_poll(keys_changed, (self._renewal_time() - self._issuer.now()).total_seconds())
                    await asyncio.to_thread(self._renew)
                    self.problem = ""
                    self._on_renewed()
                except (CaUnavailable, TrustError) as error:
                    if str(error) != self.problem:
                        self.problem = str(error)
                        _log.error("failed to renew the controller's certificate", extra={"error": str(error)})
                await asyncio.sleep(RETRY_S)

    def _renewal_time(self) -> datetime:
        leaf = self._credentials.current.leaf
        return min(compute_renewal_time(leaf), issue_time(leaf) + self._issuer.controller_lifetime * RENEWAL_FRACTION)

    def _is_due(self) -> bool:
        leaf, now = self._credentials.current.leaf, self._issuer.now()
        return (
            now >= self._renewal_time()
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
