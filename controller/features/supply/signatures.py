"""Finds the trusted signers that made a signature, by their keys or by certificates."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from controller.fleet.supply.certificates import BadChain, verify_chain
from controller.fleet.supply.trust import Signer
from souverix.trust.evidence.documents import BadDocument
from souverix.trust.evidence.keys import PublicKey


@dataclass(slots=True)
class Signed:
    """A trusted signer of a document, and when the trust expires."""

    signer: Signer
    expire_ms: int | None


def signers_of(
    now_ms: int,
    usable: Sequence[Signer],
    certificates: Sequence[bytes],
    signed: Callable[[PublicKey], bool],
) -> list[Signed]:
    """Returns the signers among `usable` whose keys signed. `signed` tells whether a key did.

    If no trusted key signed directly, raises `BadDocument` if the certificates lead to no trusted root, or if they do,
    but their key did not sign.
    """
    trusted_signers = [Signed(s, s.expire_ms) for s in usable if any(map(signed, s.keys))]
    if not certificates:
        return trusted_signers
    try:
        chain_signers, key = _signers_for_chain(now_ms, usable, certificates)
        if chain_signers and not signed(key):
            message = "its certificates lead to a root that is believed, and its signature is not their key's"
            raise BadDocument("SIGNATURE_BROKEN", message)
    except BadDocument:
        # Certificates can only add trust. Bad ones do not spoil a signature by a trusted key.
        if trusted_signers:
            return trusted_signers
        raise
    return trusted_signers + chain_signers


def _signers_for_chain(
    now_ms: int, usable: Sequence[Signer], certificates: Sequence[bytes]
) -> tuple[list[Signed], Any]:
    """Returns the signers whose roots issued the certificates, and the certified key. Raises `BadChain`."""
    trusted_signers: list[Signed] = []
    key: PublicKey | None = None
    broken: BadChain | None = None
    for signer in usable:
        for root in signer.roots:
            try:
                chain = verify_chain(certificates, root, now_ms)
            except BadChain as error:
                broken = error
                continue
            key = chain.key
            ends = [end for end in (chain.expire_ms, signer.expire_ms) if end is not None]
            trusted_signers.append(Signed(signer, min(ends)))
    if not trusted_signers and broken is not None:
        raise BadDocument("CHAIN_BROKEN", str(broken)) from broken
    return trusted_signers, key
