"""The private key of a join in progress. It is stored before the request is sent, so that the join can be retried."""

from pathlib import Path

from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import write_file
from souverix.trust.keys import MAX_KEY_BYTES, TlsKey, new_tls_key, read_tls_key, to_pem

KEY_FILE = "enrolling-key.pem"

#: The equivalent file for TPM keys. While it exists, the agent keeps requesting a certificate for those keys.
TPM_KEYS_FILE = "enrolling-tpm-keys.pem"


def load_or_create_pending_key(directory: Path) -> TlsKey:
    """Returns the key from an earlier join attempt, or generates and stores a new key. Raises `TrustError`."""
    path = directory / KEY_FILE
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if not path.exists():
            write_file(path, to_pem(new_tls_key()), private=True)
    except OSError as error:
        raise FilesUnusable(f"cannot create key file {path}: {error.strerror}") from error
    return read_tls_key(read_bounded(path, MAX_KEY_BYTES))
