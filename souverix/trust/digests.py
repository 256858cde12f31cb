"""Validates the digests that identify blobs, payloads and images.

Helper processes import this module, so it depends only on the standard library.
"""

import re

_DIGEST = re.compile(r"sha256:[0-9a-f]{64}")


def is_digest(text: str) -> bool:
    """Returns whether a string is "sha256:" followed by 64 lowercase hex digits."""
    return _DIGEST.fullmatch(text) is not None
