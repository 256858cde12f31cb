"""Uses the key of a node's certificate, which is in a file or in a TPM."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from souverix.tpm.errors import OtherTpmError, TpmClearedError
from souverix.trust.files import Credentials
from souverix.trust.keys import TlsKey, new_tls_key

T = TypeVar("T")

#: The errors after which keys never work again here.
KEYS_LOST = (TpmClearedError, OtherTpmError)


async def with_key(credentials: Credentials, work: Callable[[], T]) -> T:
    """Returns the result of `work`, which signs. With keys in a TPM, it runs on the TPM's thread. Raises TpmError."""
    if credentials.tpm_keys is None:
        return work()
    return await credentials.tpm_keys.tpm.run(work)


def next_key(credentials: Credentials) -> TlsKey:
    """Returns the key for the next certificate. One in a TPM stays, because the controller accepts no other."""
    return credentials.key if credentials.tpm_keys else new_tls_key()
