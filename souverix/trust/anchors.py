"""Chooses the CA that a TLS connection trusts.

gRPC offers neither revocation lists nor a verification callback, but accepts an intermediate CA as its only trust
anchor. A client therefore verifies a server's chain itself, and then gives gRPC only the CA of the server's domain.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from ipaddress import ip_address

from cryptography import x509

from souverix.trust.ca_pins import SERVER_NAME_MARKER, Anchor, CaPins, CaRef
from souverix.trust.certificates import (
    MAX_CHAIN_LENGTH,
    certificate_identity,
    compute_certificate_key_hash,
    get_dns_names,
    get_ip_addresses,
    parse_der,
    to_pem,
    verify_chain,
)
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.generations import get_alternate_keys, get_generation
from souverix.trust.identity import NODES_LABEL, get_domain_dns_name


def get_ca_refs(cas: Sequence[x509.Certificate]) -> tuple[CaRef, ...]:
    """Describes a CA chain that is ordered from the issuing CA to the root. Raises `CertificateRejected`.

    Only the certificate that a domain got from upstream counts, because a CA can certify its own domain again.
    """
    by_domain: dict[str, x509.Certificate] = {}
    for ca in reversed(cas[:-1]):
        by_domain.setdefault(certificate_identity(ca).domain, ca)
    root_domain = certificate_identity(cas[-1]).domain
    if next(iter(by_domain), None) != root_domain:  # The root CA acts as its domain's CA.
        by_domain.pop(root_domain, None)
        by_domain = {root_domain: cas[-1], **by_domain}
    return tuple(
        CaRef(domain, get_generation(ca), compute_certificate_key_hash(ca).hex(), get_alternate_keys(ca))
        for domain, ca in by_domain.items()
    )


def build_anchor(cas: Sequence[x509.Certificate]) -> Anchor:
    """Returns the anchor for the domain of `cas[0]`, given its chain up to the root. Raises `TrustError`."""
    refs, trust_domain = get_ca_refs(cas), certificate_identity(cas[0]).trust_domain
    name = get_domain_dns_name([ref.domain for ref in refs], trust_domain)
    return Anchor(to_pem(cas[:1]).decode(), name, refs)


def verify_server(
    presented: Sequence[bytes], roots: Sequence[x509.Certificate], name: str, pins: CaPins, previous: Anchor | None
) -> Anchor:
    """Verifies a server's chain, pins its CAs, and returns its anchor. Raises `TrustError`.

    Args:
        presented: The DER certificates from a TLS handshake, leaf first.
        roots: The trusted root CAs.
        name: The DNS name or IP address that the client expects.
        pins: The client's pins.
        previous: The server's last anchor. Any CA can certify any IP address, so a name that does not identify a
            domain stays bound to the domain that first answered, or to its CA key if the site moves.
    """
    certificates = [parse_der(der) for der in presented[: MAX_CHAIN_LENGTH + 1]]
    # The handshake that follows rejects a certificate that is not valid yet.
    now = max([datetime.now(UTC), *(certificate.not_valid_before_utc for certificate in certificates)])
    if any(certificate.not_valid_after_utc < now for certificate in certificates):
        raise CertificateRejected(Reason.EXPIRED, "the server certificate has expired")
    chain = verify_chain(certificates, roots, now)
    with suppress(ValueError):
        name = str(ip_address(name.strip("[]")))
    anchor = build_anchor(chain.certificates[1:])
    if name.lower() not in (*get_dns_names(chain.leaf), *get_ip_addresses(chain.leaf)):
        message = f"the certificate of {chain.identity} is not valid for {name}"
        if anchor.server_name in get_dns_names(chain.leaf) and pins.accepts(anchor.cas):
            message += f"{SERVER_NAME_MARKER}{anchor.server_name}"
        raise CertificateRejected(Reason.OUT_OF_SCOPE, message)
    if (
        previous is not None
        and anchor.server_name not in (_strip_nodes_label(name), previous.server_name)
        and not _is_site_move(previous, anchor, name, pins)
    ):
        raise CertificateRejected(
            Reason.OUT_OF_SCOPE,
            f"{name} was the controller {previous.server_name}, but is now {anchor.server_name}; set "
            "the server name to the one that you expect",
        )
    pins.require(anchor.cas)
    # Any CA can certify another domain's public key. Only a name that the key itself has signed shows where it serves.
    if anchor.server_name in get_dns_names(chain.leaf):
        pins.record_contact(anchor.cas)
    return anchor


def _is_site_move(previous: Anchor, anchor: Anchor, name: str, pins: CaPins) -> bool:
    """Returns whether the server at `name` may have taken its CA key to another domain.

    A thief would fake a move, because replacing the stolen CA does not supersede the other domain's pin. A move
    raises the generation, so the site's former certificate cannot lead a client back.
    """
    return (
        anchor.cas[-1].key == previous.cas[-1].key
        and anchor.cas[-1].generation > previous.cas[-1].generation
        and pins.accepts(previous.cas)
        and previous.server_name != _strip_nodes_label(name.lower())
        and not anchor.server_name.endswith(f".{previous.server_name}")
        and all(ca.key != anchor.cas[-1].key for ca in anchor.cas[:-1])
    )


@dataclass(frozen=True, slots=True)
class DomainVerifier:
    """Implements `souverix.dial.verifiers.ServerVerifier` for a machine, which dials by a domain's DNS name."""

    roots: Sequence[x509.Certificate]
    pins: CaPins
    server_name: str

    def find_anchor(self) -> Anchor | None:
        """Returns the server's last anchor, or None if its chain must be fetched."""
        anchor = self.pins.anchors.get(_strip_nodes_label(self.server_name))
        return anchor and anchor._replace(server_name=self.server_name)

    def accepts(self, anchor: Anchor) -> bool:
        """Returns whether an anchor is still trusted."""
        return self.pins.accepts(anchor.cas)

    def verify(self, presented: Sequence[bytes], name: str) -> Anchor:
        """Verifies and pins a fetched chain. Raises `TrustError`."""
        server = _strip_nodes_label(name)
        anchor = verify_server(presented, self.roots, name, self.pins, self.pins.anchors.get(server))
        self.pins.set_anchor(server, anchor)
        return anchor._replace(server_name=name)


def _strip_nodes_label(name: str) -> str:
    return name.removeprefix(f"{NODES_LABEL}.")
