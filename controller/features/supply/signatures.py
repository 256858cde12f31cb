"""Matches a signature to trusted signers, either by public key or by certificate chain."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from controller.fleet.supply.certificates import BadChain, verify_chain
from controller.fleet.supply.trust import Signer
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.keys import PublicKey


@dataclass(slots=True)
class VerifiedSigner:
    """A trusted signer of a document, and when the trust expires."""

    signer: Signer
    expire_ms: int | None


def find_signers(
    now_ms: int, candidates: Sequence[Signer], certificates: Sequence[bytes], is_signed_by: Callable[[PublicKey], bool]
) -> list[VerifiedSigner]:
    """Returns the trusted signers that produced a signature.

    Args:
        now_ms: The Unix time at which certificates must be valid.
        candidates: The trusted signers to consider.
        certificates: The DER certificate chain supplied with the signature. May be empty.
        is_signed_by: Returns whether the signature verifies with a public key.

    Raises:
        BadDocument: If no trusted key matches directly, and either the chain does not lead to a trusted root or the
            signature does not match the leaf certificate.
    """
    trusted_signers = [
        VerifiedSigner(signer, signer.expire_ms) for signer in candidates if any(map(is_signed_by, signer.keys))
    ]
    if not certificates:
        return trusted_signers
    try:
        chain_signers, key = _signers_for_chain(now_ms, candidates, certificates)
        if chain_signers and not is_signed_by(key):
            message = "the certificate chain is trusted, but the signature does not match the certificate's key"
            raise BadDocument("SIGNATURE_BROKEN", message)
    except BadDocument:
        # Certificates can only add trust. An invalid chain does not invalidate a signature by a trusted key.
        if trusted_signers:
            return trusted_signers
        raise
    return trusted_signers + chain_signers


def _signers_for_chain(
    now_ms: int, candidates: Sequence[Signer], certificates: Sequence[bytes]
) -> tuple[list[VerifiedSigner], Any]:
    """Returns the signers whose root CA issued the chain, and the leaf's public key. Raises `BadDocument`."""
    trusted_signers: list[VerifiedSigner] = []
    key: PublicKey | None = None
    last_error: BadChain | None = None
    for signer in candidates:
        for root in signer.roots:
            try:
                chain = verify_chain(certificates, root, now_ms)
            except BadChain as error:
                last_error = error
                continue
            key = chain.key
            expiry_times_ms = [time_ms for time_ms in (chain.expire_ms, signer.expire_ms) if time_ms is not None]
            trusted_signers.append(VerifiedSigner(signer, min(expiry_times_ms)))
    if not trusted_signers and last_error is not None:
        raise BadDocument("CHAIN_BROKEN", str(last_error)) from last_error
    return trusted_signers, key
