"""Helpers for using the node certificate's private key, which is stored in a file or a TPM."""

from collections.abc import Callable

from souverix.tpm.errors import OtherTpmError, TpmClearedError
from souverix.trust.files import Credentials
from souverix.trust.keys import TlsKey, new_tls_key

#: Errors that mean that the keys are permanently unusable on this host.
KEY_LOSS_ERRORS = (TpmClearedError, OtherTpmError)


async def run_with_key[T](credentials: Credentials, work: Callable[[], T]) -> T:
    """Runs a signing operation, on the TPM's thread if the keys are in a TPM. Raises TpmError."""
    if credentials.tpm_keys is None:
        return work()
    return await credentials.tpm_keys.tpm.run(work)


def next_key(credentials: Credentials) -> TlsKey:
    """Returns the key for the next certificate. A TPM key is reused, because the controller accepts no other key."""
    return credentials.key if credentials.tpm_keys else new_tls_key()
