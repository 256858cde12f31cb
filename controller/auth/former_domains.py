"""The domains that this controller served before it moved. Their machines get certificates of the present one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from cryptography import x509

from controller.auth.identities import ClientIdentity
from controller.config.moved import PastMove
from controller.fleet.trust import DomainTrust, Withdrawn, trust_of
from federation.state.state import State
from souverix.agent.v1.join_pb2 import MoveNotice
from souverix.internal.v1.facts_pb2 import CertificateAuthority
from souverix.trust.certificates import identity_of, issuer_among, key_hash_of
from souverix.trust.identity import Identity, Kind
from souverix.trust.moves import MAX_NOTICES


class FormerDomains:
    """A successor keeps the key of its authority. So a former certificate counts for as long as that key does."""

    def __init__(self, state: State, own_domain: str, moves: Sequence[PastMove]) -> None:
        self._state = state
        self._own_domain = own_domain
        secured = [move for move in moves[-MAX_NOTICES:] if move.notice]
        #: What tells the machines where they belong now, the oldest first.
        self.notices = [MoveNotice.FromString(bytes.fromhex(move.notice)) for move in secured]
        self._trust = {
            move.source: DomainTrust.of(CertificateAuthority.FromString(bytes.fromhex(move.trust)))
            for move in secured
        }

    def issuer_of(self, certificate: x509.Certificate) -> x509.Certificate | None:
        """Returns the former authority that has issued a machine's certificate, if its key is in force here.

        Raises `CertificateRefused`.
        """
        identity, own = identity_of(certificate), trust_of(self._state, self._own_domain)
        former = self._trust.get(identity.domain)
        if former is None or own is None or identity.kind not in (Kind.NODE, Kind.RELAY):
            return None
        keys = {key_hash_of(each) for each in own.certificates if not own.is_withdrawn(each)}
        return issuer_among(certificate, [c for c in former.certificates if key_hash_of(c) in keys])

    def withdrawn(self, domain: str) -> list[Withdrawn]:
        """Returns the authorities of a former domain whose keys were withdrawn, before or after its move."""
        former = self._trust.get(domain)
        if former is None:
            return []
        by_key = self.withdrawn_keys()
        return [
            *former.withdrawn.values(),
            *(
                by_key[key]._replace(certificate=each)
                for each in former.certificates
                if (key := key_hash_of(each)) in by_key
            ),
        ]

    def withdrawn_keys(self) -> dict[bytes, Withdrawn]:
        """Returns what was withdrawn in the present domain and in the former ones, by the hash of its key."""
        trusts = filter(None, (*self._trust.values(), trust_of(self._state, self._own_domain)))
        return {key: each for trust in trusts for key, each in trust.withdrawn.items()}

    def identities_of(self, identity: Identity) -> set[str]:
        """Returns a machine's identity, with those that it had in the former domains."""
        former = self._trust if identity.domain == self._own_domain else ()
        return {str(replace(identity, domain=each)) for each in (identity.domain, *former)}

    def adopted(self, client: ClientIdentity) -> ClientIdentity:
        """Returns a client of a former domain as one of the present domain, to which its revocations were copied."""
        if client.domain not in self._trust:
            return client
        return replace(
            client,
            identity=replace(client.identity, domain=self._own_domain),
            issued_chain=(client.issued_chain[0]._replace(domain=self._own_domain),),
        )
