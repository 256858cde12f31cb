"""The key of a newcomer whose certificate is not issued yet. It is stored first, so that a join can be repeated."""

from __future__ import annotations

from pathlib import Path

from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import write_file
from souverix.trust.keys import MAX_KEY_BYTES, TlsKey, new_tls_key, read_tls_key, to_pem

KEY_FILE = "enrolling-key.pem"

#: The same for keys in a TPM. While it exists, the agent asks for their certificate.
TPM_KEYS_FILE = "enrolling-tpm-keys.pem"


def pending_key(directory: Path) -> TlsKey:
    """Returns the key of a join that was started here earlier, or a new one. Raises `TrustError`."""
    path = directory / KEY_FILE
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if not path.exists():
            write_file(path, to_pem(new_tls_key()), private=True)
    except OSError as error:
        raise FilesUnusable(f"{path} cannot be used: {error.strerror}") from error
    return read_tls_key(read_bounded(path, MAX_KEY_BYTES))
