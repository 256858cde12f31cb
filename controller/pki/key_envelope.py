"""Encrypts a controller's shared keys for its replicas, all of which have the storage key. The layout is:

1 byte     format version (2)
remainder  the shared keys, encrypted by `StorageCipher`
"""

from controller.pki.key_store import SharedKeys
from controller.pki.storage_cipher import StorageCipher
from souverix.trust.errors import KeyUnreadable

_FORMAT = b"\x02"
_PURPOSE = "shared-keys"


def wrap_keys(shared: SharedKeys) -> bytes:
    """Encrypts the shared keys into an envelope. Raises `KeyUnreadable` if they are too large."""
    return _FORMAT + StorageCipher(shared.storage_key, _PURPOSE).encrypt(shared.encode())


def unwrap_keys(envelope: bytes, storage_key: bytes) -> SharedKeys:
    """Decrypts an envelope. Raises `KeyUnreadable` if it is damaged, or was wrapped with another storage key."""
    if not envelope.startswith(_FORMAT):
        raise KeyUnreadable("the shared keys use a format that this version does not support")
    plaintext = StorageCipher(storage_key, _PURPOSE).decrypt(envelope.removeprefix(_FORMAT))
    if plaintext is None:
        raise KeyUnreadable("this replica's storage key cannot decrypt the shared keys")
    return SharedKeys.decode(plaintext)
