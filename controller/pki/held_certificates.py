"""Lists the certificates that a replica depends on, and those of the machines connected to it.

The attention queue decides whether one expires too soon.
"""

from __future__ import annotations

import heapq
import shlex
from collections.abc import Callable, Iterator, Mapping

from cryptography import x509

from controller.auth.client_identity import CertificateAuthenticator
from controller.auth.identities import ClientIdentity
from controller.config.sections import ControllerConfig
from controller.fleet.attention.signals import CertificateSignal
from controller.pki.own_renewal import OwnRenewal
from souverix.trust.authority import issue_time
from souverix.trust.certificates import identity_of
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind

#: Machines with long-lived connections, and the collection name for each in an attention item's subject.
MACHINES = {Kind.CONTROLLER: "controllers", Kind.NODE: "nodes", Kind.RELAY: "relays"}

#: Only the certificates that expire first are listed: ten thousand would take too long.
MAX_LINKED = 200


class HeldCertificates:
    """The certificates of one replica; none without TLS. `renewal` is None if its own is renewed by hand.

    `children` returns the domain of each child's controller.
    """

    def __init__(
        self,
        config: ControllerConfig,
        authenticator: CertificateAuthenticator | None,
        renewal: OwnRenewal | None,
        children: Callable[[], Mapping[str, str]],
    ) -> None:
        self._children = children
        self._config = config
        self._authenticator = authenticator
        self._renewal = renewal

    def current(self) -> list[CertificateSignal]:
        """Returns the current certificates. During a replacement, it returns only the one that expires later."""
        if self._authenticator is None:
            return []
        return [
            *self._own(self._authenticator.credentials),
            *self._authorities_below(self._authenticator),
            *_linked(self._authenticator),
        ]

    def _own(self, credentials: ReloadedCredentials) -> Iterator[CertificateSignal]:
        controller = self._config.controller
        inspect = f"souverixctl pki inspect {shlex.quote(str(credentials.files.certificate))}"
        leaf = credentials.current.leaf
        yield CertificateSignal(
            controller.domain,
            f"controllers/{controller.id}",
            issue_time(leaf),
            leaf.not_valid_after_utc,
            inspect,
            "" if self._renewal is None else self._renewal.blocker(),
        )
        for certificate in credentials.current.authorities:
            yield _authority(certificate, inspect)

    def _authorities_below(
        self, authenticator: CertificateAuthenticator
    ) -> Iterator[CertificateSignal]:
        for domain in self._children().values():
            if published := authenticator.published_authorities(domain):
                yield _authority(
                    max(published, key=lambda each: each.not_valid_after_utc),
                    f"souverixctl get rotation {domain}",
                )


def _linked(authenticator: CertificateAuthenticator) -> Iterator[CertificateSignal]:
    newest: dict[tuple[Kind, str], ClientIdentity] = {}
    for client in authenticator.active_clients():
        identity = client.identity
        known = newest.get((identity.kind, identity.name))
        if identity.kind in MACHINES and (known is None or known.not_after < client.not_after):
            newest[identity.kind, identity.name] = client
    for client in heapq.nsmallest(MAX_LINKED, newest.values(), key=lambda each: each.not_after):
        yield CertificateSignal(
            client.domain,
            f"{MACHINES[client.identity.kind]}/{client.identity.name}",
            client.issue_time,
            client.not_after,
            _next_step(client),
        )


def _authority(certificate: x509.Certificate, next_step: str) -> CertificateSignal:
    identity = identity_of(certificate)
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
