"""Recognises machines from the domains that this controller served before a move, so that they can migrate."""

from collections.abc import Sequence
from dataclasses import replace

from cryptography import x509

from controller.auth.identities import ClientIdentity
from controller.config.moves import PastMove
from controller.fleet.trust import DomainTrust, WithdrawnCa, read_domain_trust
from federation.state.state import FederationState
from souverix.agent.v1.join_pb2 import MoveNotice
from souverix.internal.v1.records_pb2 import CertificateAuthority
from souverix.trust.certificates import certificate_identity, compute_certificate_key_hash, find_issuer
from souverix.trust.identity import Identity, Kind
from souverix.trust.moves import MAX_NOTICES


class FormerDomains:
    """The trust state of the domains that this controller used to serve.

    A successor domain keeps its predecessor's CA key, so old certificates remain valid for as long as that key does.
    """

    def __init__(self, state: FederationState, own_domain: str, moves: Sequence[PastMove]) -> None:
        self._state = state
        self._own_domain = own_domain
        tls_moves = [move for move in moves[-MAX_NOTICES:] if move.notice]
        #: The notices that redirect machines to their new domain, oldest first.
        self.notices = [MoveNotice.FromString(bytes.fromhex(move.notice)) for move in tls_moves]
        self._trust = {
            move.source: DomainTrust.parse(CertificateAuthority.FromString(bytes.fromhex(move.trust)))
            for move in tls_moves
        }

    def find_issuer(self, certificate: x509.Certificate) -> x509.Certificate | None:
        """Returns the former domain's CA that issued a machine certificate, provided that its key is still active.

        Raises `CertificateRejected`.
        """
        identity, current_trust = certificate_identity(certificate), read_domain_trust(self._state, self._own_domain)
        former_trust = self._trust.get(identity.domain)
        if former_trust is None or current_trust is None or identity.kind not in (Kind.NODE, Kind.RELAY):
            return None
        active_keys = {
            compute_certificate_key_hash(ca) for ca in current_trust.certificates if not current_trust.is_withdrawn(ca)
        }
        return find_issuer(
            certificate,
            [
                former_ca
                for former_ca in former_trust.certificates
                if compute_certificate_key_hash(former_ca) in active_keys
            ],
        )

    def withdrawn_cas(self, domain: str) -> list[WithdrawnCa]:
        """Returns a former domain's CAs whose keys were withdrawn, either before or after the move."""
        former_trust = self._trust.get(domain)
        if former_trust is None:
            return []
        withdrawn_by_key = self.withdrawn_keys()
        return [
            *former_trust.withdrawn.values(),
            *(
                withdrawn_by_key[key]._replace(certificate=ca)
                for ca in former_trust.certificates
                if (key := compute_certificate_key_hash(ca)) in withdrawn_by_key
            ),
        ]

    def withdrawn_keys(self) -> dict[bytes, WithdrawnCa]:
        """Returns the withdrawn CAs of the current and former domains, by key hash."""
        trusts = filter(None, (*self._trust.values(), read_domain_trust(self._state, self._own_domain)))
        return {key: ca for trust in trusts for key, ca in trust.withdrawn.items()}

    def all_identities(self, identity: Identity) -> set[str]:
        """Returns a machine's identities in the current and former domains."""
        former_domains = self._trust if identity.domain == self._own_domain else ()
        return {str(replace(identity, domain=domain)) for domain in (identity.domain, *former_domains)}

    def map_to_current_domain(self, client: ClientIdentity) -> ClientIdentity:
        """Maps a client of a former domain to the current domain, which inherited the former domain's revocations."""
        if client.domain not in self._trust:
            return client
        return replace(
            client,
            identity=replace(client.identity, domain=self._own_domain),
            issued_chain=(client.issued_chain[0]._replace(domain=self._own_domain),),
        )
