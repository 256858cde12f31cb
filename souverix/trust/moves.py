"""The notice by which the authority of a domain tells its machines that they belong to a successor now.

    "souverix move notice 1" 0x00, the former path, 0x00, the new path

A path is the ids of its domains from the root down, joined by "/". A machine follows only a notice of the authority of
its own path. Any authority can name a domain below it like the machine's, so the name would not be enough.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final

from cryptography import x509

from souverix.agent.v1.join_pb2 import MoveNotice
from souverix.trust.authority import Authority
from souverix.trust.certificates import MAX_CHAIN, parse_der, path_of, to_der, verify_authorities
from souverix.trust.errors import CertificateRefused
from souverix.trust.keys import is_signed_by_tls_key, sign_with_tls_key

#: Most moves that a machine can miss. A notice takes about 2 KiB of an answer of at most 64 KiB.
MAX_NOTICES: Final = 8

_LABEL: Final = b"souverix move notice 1"


def sign_notice(former: Authority, path: Sequence[str]) -> MoveNotice:
    """Returns the notice that the machines of an authority's domain belong to the domain at `path` now."""
    return MoveNotice(
        path=path,
        certificates=[to_der(each) for each in former.intermediates],
        signature=sign_with_tls_key(former.key, _signed(former.path, path)),
    )


def path_after(
    path: tuple[str, ...],
    notices: Sequence[MoveNotice],
    roots: Sequence[x509.Certificate],
    since: datetime,
) -> tuple[str, ...]:
    """Returns where the notices lead a machine of the domain at `path`. Others are skipped.

    `since` is when the machine's certificate became valid. An authority may have expired after that, because the
    machine may have been away for long.
    """
    for notice in notices[:MAX_NOTICES]:
        try:
            presented = [parse_der(each) for each in notice.certificates[: MAX_CHAIN + 1]]
            at = max([since, *(each.not_valid_before_utc for each in presented)])
            chain = verify_authorities(presented, roots, at)
        except CertificateRefused:
            continue
        message = _signed(path, notice.path)
        if path_of(chain) == path and is_signed_by_tls_key(
            chain[0].public_key(), message, notice.signature
        ):
            path = tuple(notice.path)
    return path


def _signed(former: Sequence[str], path: Sequence[str]) -> bytes:
    return b"\0".join((_LABEL, "/".join(former).encode(), "/".join(path).encode()))
