"""Lists a replica's own certificates and those of its connected machines, for expiry monitoring.

The attention queue decides which of them are close to expiry.
"""

import heapq
import shlex
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache

from cryptography import x509

from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.identities import ClientIdentity
from controller.config.sections import ControllerConfig
from controller.fleet.attention.signals import CertificateSignal
from controller.pki.renewal import ControllerCertificateRenewer
from souverix.trust.ca import issue_time
from souverix.trust.certificates import certificate_identity
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind

#: Maps each kind of machine with a long-lived connection to its collection name in attention item subjects.
MACHINE_COLLECTIONS = {Kind.CONTROLLER: "controllers", Kind.NODE: "nodes", Kind.RELAY: "relays"}

#: Only this many client certificates are listed, soonest expiry first. Listing 10,000 would be too slow.
MAX_CLIENT_CERTIFICATES = 200

#: Enough for the CAs of all children, which would otherwise be parsed again for every listing.
MAX_CACHED_CAS = 4096


class CertificateInventory:
    """The certificates that a replica monitors. There are none without TLS.

    `renewal` is None if the replica's certificate is renewed manually. `children` returns a mapping from child
    controller ID to domain.
    """

    def __init__(
        self,
        config: ControllerConfig,
        authenticator: CertificateAuthenticator | None,
        renewal: ControllerCertificateRenewer | None,
        children: Callable[[], Mapping[str, str]],
    ) -> None:
        self._children = children
        self._config = config
        self._authenticator = authenticator
        self._renewal = renewal
        self._clients: list[CertificateSignal] = []
        self._clients_version: int | None = None

    def current(self) -> list[CertificateSignal]:
        """Returns the certificates in use. If a client has several certificates, only the last to expire is
        included.
        """
        if self._authenticator is None:
            return []
        if self._clients_version != self._authenticator.clients_version:
            self._clients_version = self._authenticator.clients_version
            self._clients = list(_client_certificates(self._authenticator))
        return [
            *self._iter_own_certificates(self._authenticator.credentials),
            *self._iter_child_cas(self._authenticator),
            *self._clients,
        ]

    def _iter_own_certificates(self, credentials: ReloadedCredentials) -> Iterator[CertificateSignal]:
        controller = self._config.controller
        inspect_command = f"souverixctl pki inspect {shlex.quote(str(credentials.files.certificate))}"
        leaf = credentials.current.leaf
        yield CertificateSignal(
            controller.domain,
            f"controllers/{controller.id}",
            issue_time(leaf),
            leaf.not_valid_after_utc,
            inspect_command,
            "" if self._renewal is None else self._renewal.blocker(),
        )
        for certificate in credentials.current.ca_chain:
            yield _describe_ca(certificate, inspect_command)

    def _iter_child_cas(self, authenticator: CertificateAuthenticator) -> Iterator[CertificateSignal]:
        for domain in self._children().values():
            if published := authenticator.published_cas(domain):
                yield _describe_ca(
                    max(published, key=lambda ca: ca.not_valid_after_utc), f"souverixctl get rotation {domain}"
                )


def _client_certificates(authenticator: CertificateAuthenticator) -> Iterator[CertificateSignal]:
    latest_by_machine: dict[tuple[Kind, str], ClientIdentity] = {}
    for client in authenticator.get_active_clients():
        identity = client.identity
        latest_so_far = latest_by_machine.get((identity.kind, identity.name))
        if identity.kind in MACHINE_COLLECTIONS and (
            latest_so_far is None or latest_so_far.not_after < client.not_after
        ):
            latest_by_machine[identity.kind, identity.name] = client
    for client in heapq.nsmallest(
        MAX_CLIENT_CERTIFICATES, latest_by_machine.values(), key=lambda identity: identity.not_after
    ):
        yield CertificateSignal(
            client.domain,
            f"{MACHINE_COLLECTIONS[client.identity.kind]}/{client.identity.name}",
            client.issue_time,
            client.not_after,
            _next_step(client),
        )


@lru_cache(maxsize=MAX_CACHED_CAS)
def _describe_ca(certificate: x509.Certificate, next_step: str) -> CertificateSignal:
    identity = certificate_identity(certificate)
    return CertificateSignal(
        identity.domain,
        f"{'roots' if identity.is_root else 'authorities'}/{identity.domain}",
        issue_time(certificate),
        certificate.not_valid_after_utc,
        next_step,
    )


def _next_step(client: ClientIdentity) -> str:
    if client.identity.kind is Kind.CONTROLLER:
        return "souverixctl get peers"
    return f"souverixctl describe node {client.identity.name}"
