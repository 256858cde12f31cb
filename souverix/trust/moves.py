"""Move notices, with which a domain's CA tells its machines that they now belong to a successor domain.

The signed message is:

    "souverix move notice 1" 0x00, the former path, 0x00, the new path

A path is a list of domain IDs from the root, joined by "/". A machine accepts a notice only from the CA with its exact
path. Matching the domain ID alone would be unsafe, because any CA can create a subdomain with that ID.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final

from cryptography import x509

from souverix.agent.v1.join_pb2 import MoveNotice
from souverix.trust.anchors import get_ca_refs
from souverix.trust.ca import IssuingCa
from souverix.trust.ca_pins import CaPins
from souverix.trust.certificates import MAX_CHAIN_LENGTH, ca_domain_path, parse_der, to_der, verify_ca_chain
from souverix.trust.errors import CertificateRejected
from souverix.trust.keys import is_signed_by_tls_key, sign_with_tls_key

#: Maximum number of moves that an offline machine can catch up on. Each notice uses about 2 KiB of a 64 KiB response.
MAX_NOTICES: Final = 8

_LABEL: Final = b"souverix move notice 1"


def sign_notice(old_ca: IssuingCa, path: Sequence[str]) -> MoveNotice:
    """Signs a notice that moves the machines in the `old_ca` CA's domain to the domain at `path`."""
    return MoveNotice(
        path=path,
        certificates=[to_der(certificate) for certificate in old_ca.intermediates],
        signature=sign_with_tls_key(old_ca.key, _notice_message(old_ca.path, path)),
    )


def apply_move_notices(
    path: tuple[str, ...],
    notices: Sequence[MoveNotice],
    roots: Sequence[x509.Certificate],
    since: datetime,
    pins: CaPins,
) -> tuple[str, ...]:
    """Applies move notices to a machine's domain path, and returns the new path.

    Args:
        path: The machine's current domain path.
        notices: The notices, oldest first. Invalid and unrelated notices are skipped.
        roots: The trusted root certificates.
        since: When the machine's certificate became valid. CAs that have expired since then are still accepted, because
            the machine may have been offline for a long time.
        pins: The machine's CA pins. A notice from a superseded CA is skipped.
    """
    for notice in notices[:MAX_NOTICES]:
        try:
            certificates = [parse_der(der) for der in notice.certificates[: MAX_CHAIN_LENGTH + 1]]
            verify_time = max([since, *(certificate.not_valid_before_utc for certificate in certificates)])
            chain = verify_ca_chain(certificates, roots, verify_time)
        except CertificateRejected:
            continue
        message = _notice_message(path, notice.path)
        if (
            ca_domain_path(chain) == path
            and pins.accepts(get_ca_refs(chain))
            and is_signed_by_tls_key(chain[0].public_key(), message, notice.signature)
        ):
            path = tuple(notice.path)
    return path


def _notice_message(old_path: Sequence[str], path: Sequence[str]) -> bytes:
    return b"\0".join((_LABEL, "/".join(old_path).encode(), "/".join(path).encode()))
