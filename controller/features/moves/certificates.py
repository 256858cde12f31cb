"""The certificates of a successor. Its authority keeps the key of the source's, so no private key leaves a host."""

from __future__ import annotations

from datetime import datetime

from cryptography import x509

from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.trust.authority import Authority, ServerNames
from souverix.trust.certificates import (
    dns_names_of,
    extension_of,
    ip_addresses_of,
    is_permitted,
    parse_der,
    permitted_dns_names,
    to_der,
)
from souverix.trust.errors import CertificateRefused, Reason
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey


def certify_successor(parent: Authority, move: DomainMove, now: datetime) -> list[bytes]:
    """At the new parent: returns the chain of the successor's authority. Raises `TrustError`."""
    former = parse_der(move.authority)
    constraints = extension_of(former, x509.BasicConstraints)
    certificate = parent.issue_authority(
        former.public_key(),
        move.successor,
        now,
        # The first name is that of the former path.
        permit_dns=(permitted_dns_names(former) or ())[1:],
        may_delegate=constraints is not None and constraints.path_length is None,
    )
    return [to_der(each) for each in (certificate, *parent.intermediates)]


def successor_authority(
    former: Authority, own: Credentials, move: DomainMove, now: datetime
) -> Authority:
    """At the source: returns the authority that the new parent has certified. Raises `TrustError`."""
    chain = [parse_der(each) for each in move.offer.certificates]
    authority = Authority.opened(former.key, chain, own.roots, now)
    if authority.path[-2:] != (move.parent, move.successor):
        message = f"the offered authority is that of {' > '.join(authority.path)}"
        raise CertificateRefused(Reason.OUT_OF_SCOPE, message)
    return authority


def controller_chain(
    authority: Authority, own: Credentials, key: TlsKey, controller: str, now: datetime
) -> tuple[x509.Certificate, ...]:
    """Returns the chain of the successor's controller, with the host names of the present one. Raises `TrustError`."""
    hosts = [n for n in dns_names_of(own.leaf) if not is_permitted(n, [own.controller_name()])]
    servers = ServerNames(hosts, ip_addresses_of(own.leaf))
    leaf = authority.issue(key.public_key(), Kind.CONTROLLER, controller, now, servers=servers)
    return (leaf, *authority.intermediates)
