"""Binds a policy watch's resume token to the policies that the client inherits through node tags.

A node write can hide such a policy. A resumed watch cannot report every hidden policy as deleted, because that would
reveal their names. The token therefore carries a digest of the tagged policies that the client holds, and expires if
the caller now inherits other policies.

The digest extends the token's query, so a replica that does not know about the digest also treats the token as expired.
"""

import hashlib
from collections.abc import Collection

from controller.rpc.paging import decode_token, encode_token


def digest_policy_names(names: Collection[str]) -> str:
    """Returns a digest of a set of policy names, or an empty string if the set is empty."""
    return hashlib.sha256(" ".join(sorted(names)).encode()).hexdigest()[:16] if names else ""


def add_policy_digest(token: str, digest: str) -> str:
    """Returns a resume token that includes `digest`, unless either is empty."""
    if not (token and digest):
        return token
    query, offset = decode_token(token, "resume_token", int)
    return encode_token(f"{query}/{digest}", offset)


def split_policy_digest(token: str) -> tuple[str, str]:
    """Returns the original token and the digest, if any, that `add_policy_digest` received. Raises `InvalidWrite`."""
    if not token:
        return "", ""
    extended_query, offset = decode_token(token, "resume_token", int)
    query, _, digest = extended_query.partition("/")
    return encode_token(query, offset), digest
