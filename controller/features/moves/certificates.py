"""Issues the certificates of a successor domain. Its CA reuses the source's CA key, so no private key leaves a host."""

from datetime import datetime

from cryptography import x509

from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.trust.ca import IssuingCa, ServerNames
from souverix.trust.certificates import (
    get_dns_names,
    get_extension,
    get_ip_addresses,
    is_permitted,
    parse_der,
    permitted_dns_names,
    to_der,
)
from souverix.trust.errors import CertificateRejected, Reason
from souverix.trust.files import Credentials
from souverix.trust.generations import highest_generation
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey


def certify_successor(parent_ca: IssuingCa, move: DomainMove, now: datetime) -> list[bytes]:
    """Issues the CA certificate for a moved domain under its new parent, and returns the DER-encoded chain.

    Raises `TrustError` if the certificate cannot be issued.
    """
    source_certificate = parse_der(move.authority)
    constraints = get_extension(source_certificate, x509.BasicConstraints)
    certificate = parent_ca.issue_ca(
        source_certificate.public_key(),
        move.successor,
        now,
        # Drop the first name, which is derived from the domain's former path.
        permit_dns=(permitted_dns_names(source_certificate) or ())[1:],
        may_delegate=constraints is not None and constraints.path_length is None,
        # Tells clients the direction of the move. A repeated offer must have the same generation.
        generation=highest_generation([source_certificate], now) + 1,
    )
    return [to_der(member) for member in (certificate, *parent_ca.intermediates)]


def open_successor_ca(source_ca: IssuingCa, credentials: Credentials, move: DomainMove, now: datetime) -> IssuingCa:
    """Opens the successor's CA at the source, using the certificate chain that the new parent offered.

    Args:
        source_ca: The source domain's CA, whose key the successor reuses.
        credentials: This controller's credentials, which provide the trusted roots.
        move: The move, including the new parent's offer.
        now: The time at which to validate the chain.

    Raises:
        TrustError: If the chain is invalid or was issued for a different domain.
    """
    chain = [parse_der(der) for der in move.offer.certificates]
    ca = IssuingCa.from_chain(source_ca.key, chain, credentials.roots, now)
    if ca.path[-2:] != (move.parent, move.successor):
        message = f"the offered CA certificate is for a different domain ({' > '.join(ca.path)})"
        raise CertificateRejected(Reason.OUT_OF_SCOPE, message)
    return ca


def issue_controller_chain(
    ca: IssuingCa, credentials: Credentials, key: TlsKey, controller: str, now: datetime
) -> tuple[x509.Certificate, ...]:
    """Issues a certificate for the successor's controller, and returns its chain. Raises `TrustError`.

    Args:
        ca: The successor's CA.
        credentials: The current controller's credentials, whose host names and IP addresses are reused.
        key: The TLS key to certify.
        controller: The ID of the successor's controller.
        now: The time of issue.
    """
    hosts = [
        name for name in get_dns_names(credentials.leaf) if not is_permitted(name, [credentials.controller_name()])
    ]
    servers = ServerNames(hosts, get_ip_addresses(credentials.leaf))
    leaf = ca.issue(key.public_key(), Kind.CONTROLLER, controller, now, servers=servers)
    return (leaf, *ca.intermediates)
