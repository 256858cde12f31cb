"""Keeps this replica's root certificates and CA chain in sync with the event log."""

import asyncio
import logging

from controller.auth.client_identity import CertificateAuthenticator
from controller.fleet.trust import has_rotated, read_root_trust, resolve_issuer_chain
from controller.replica.replica import Replica
from souverix.files import make_private_directory
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials
from souverix.trust.root_ca_rotation import rechain_credentials, select_trusted_roots, write_credentials
from souverix.v1.trust_pb2 import TrustBundle

_log = logging.getLogger(__name__)

#: Retry delay after a failed key store write, in seconds.
RETRY_S = 5.0


class TrustFollower:
    """Writes updated roots and CA chains to the key store, where `CertificateReloader` picks them up.

    Runs on both the leader and standbys.
    """

    def __init__(self, replica: Replica, authenticator: CertificateAuthenticator) -> None:
        self._replica = replica
        self._credentials = authenticator.credentials
        self._changed = asyncio.Event()
        authenticator.on_recheck.append(self._changed.set)

    async def run(self) -> None:
        """Updates the key store whenever the CA records or this replica's certificate change, until cancelled."""
        await self._replica.wait_until_replayed()  # The CA records are outdated until replay has finished.
        while True:
            self._changed.clear()
            try:
                current_credentials = self._credentials.current
                if (desired_credentials := self._get_desired_credentials(current_credentials)) != current_credentials:
                    await asyncio.to_thread(self._write, current_credentials, desired_credentials)
            except (OSError, TrustError) as error:
                _log.error("failed to store root and CA certificates", extra={"error": str(error)})
                await asyncio.sleep(RETRY_S)
            else:
                await self._changed.wait()

    def _get_desired_credentials(self, current_credentials: Credentials) -> Credentials:
        state, domain = self._replica.state, self._replica.config.controller.domain
        if not has_rotated(state, domain):
            return current_credentials
        roots = current_credentials.roots
        if (root := read_root_trust(state, domain)) is not None:
            # Without this check, a stolen root controller could make its children distrust its replacement.
            bundle = TrustBundle(roots=root.record.roots, rotations=root.record.controller_rotations)
            roots = select_trusted_roots(roots, bundle)
        chain = resolve_issuer_chain(state, current_credentials.leaf, current_credentials.ca_chain)
        return rechain_credentials(current_credentials, roots, chain[:-1])

    def _write(self, current_credentials: Credentials, desired_credentials: Credentials) -> None:
        store = self._replica.keys.store
        make_private_directory(store.directory)
        write_credentials(store.tls_files, current_credentials, desired_credentials)
