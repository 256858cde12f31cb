"""The key store in `data_dir/keys`, which contains the keys and certificates that the controller manages.

    identity.pem   this replica's TLS key and certificate chain
    roots.pem      the trusted root CAs
    shared.json    the keys common to all replicas: the signing and storage keys, the domain's CA, and secret seeds

Files in the configuration only provide initial values, and are used until the controller stores a replacement here.
`controller.pki.key_sharing` distributes `shared.json` to all replicas.
"""

import json
import secrets
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from cryptography import x509

from controller.config.referenced_files import KEY_DIRECTORY, SHARED_KEYS_FILE
from controller.pki.signing import Ed25519Signer
from souverix.files import make_private_directory
from souverix.pkcs11.keys import read_ca_key
from souverix.trust.bounded_files import read_bounded
from souverix.trust.ca import IssuingCa
from souverix.trust.certificates import parse_pem, to_pem
from souverix.trust.errors import FilesUnusable, KeyUnreadable
from souverix.trust.files import TrustFiles, write_file, write_identity, write_roots
from souverix.trust.keys import read_signing_key
from souverix.trust.keys import to_pem as key_to_pem

#: The entry that contains the domain's CA, in the format of `ca_to_pem`.
CA_ENTRY = "authority"

#: The entry that contains the signing key that is waiting for its grant.
NEXT_SIGNING_KEY = "next-signing-key"

#: Maximum size of the shared keys, which are stored as a single etcd value. A CA needs about 3 KiB.
MAX_SHARED_BYTES = 512 * 1024


@dataclass(frozen=True, slots=True)
class SharedKeys:
    """The private keys common to all replicas of a controller."""

    #: The higher version wins, and 0 means that no keys are stored. Versions are timestamps in milliseconds, so that a
    #: change made after a restore also supersedes changes that are missing from the backup.
    version: int = 0
    #: The active signing key, or None if no keys are stored.
    signing_key: Ed25519Signer | None = field(default=None, repr=False)
    #: Other keys by name, as PEM or other text.
    entries: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    #: The key for `controller.pki.storage_cipher`. Empty if no keys are stored.
    storage_key: bytes = field(default=b"", repr=False)

    @classmethod
    def decode(cls, data: bytes) -> SharedKeys:
        """Parses the output of `encode`. Raises `KeyUnreadable`."""
        try:
            document = json.loads(data)
            return cls(
                int(document["version"]),
                _parse_signer(document["signing_key"].encode()),
                {name: pem.encode() for name, pem in document["entries"].items()},
                bytes.fromhex(document["storage_key"]),
            )
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise KeyUnreadable("the controller's shared keys are malformed") from error

    def encode(self) -> bytes:
        """Serializes the keys as plaintext JSON. Raises `KeyUnreadable` if they exceed `MAX_SHARED_BYTES`."""
        document = {
            "version": self.version,
            "signing_key": self.signing_key and self.signing_key.pem.decode(),
            "entries": {name: pem.decode() for name, pem in self.entries.items()},
            "storage_key": self.storage_key.hex(),
        }
        data = json.dumps(document, indent=1).encode()
        if len(data) > MAX_SHARED_BYTES:
            raise KeyUnreadable(f"the shared keys are too large: {len(data)} bytes (limit {MAX_SHARED_BYTES})")
        return data

    @property
    def next_signing_key(self) -> Ed25519Signer | None:
        """The signing key that is waiting for its grant, or None. Raises `KeyUnreadable`."""
        pem = self.entries.get(NEXT_SIGNING_KEY)
        return None if pem is None else _parse_signer(pem)

    def is_active(self, key: Ed25519Signer) -> bool:
        """Returns whether `key` is stored as the active signing key."""
        return self.signing_key is not None and self.signing_key.key_id == key.key_id

    def with_changes(self, active_key: Ed25519Signer, changes: Mapping[str, bytes | None]) -> SharedKeys:
        """Returns the next version, with `active_key` as its signing key. A change to None removes an entry."""
        entries = dict(self.entries)
        if entries.get(NEXT_SIGNING_KEY) == active_key.pem:
            del entries[NEXT_SIGNING_KEY]
        return SharedKeys(
            max(self.version + 1, time.time_ns() // 1_000_000),
            active_key,
            {name: pem for name, pem in {**entries, **changes}.items() if pem is not None},
            self.get_storage_key(active_key),
        )

    def get_storage_key(self, first_key: Ed25519Signer) -> bytes:
        """Returns the stored storage key, or else derives it from the controller's first signing key.

        Manually configured replicas, as in Helm, start with no common secret other than `trust.signing_key`.
        """
        return self.storage_key or first_key.derive_key(b"souverix.storage-key.v1")


class KeyStore:
    """A replica's key store. The directory is created on the first write.

    Raises `FilesUnusable` if the shared keys cannot be read or a write fails.
    """

    def __init__(self, data_dir: Path) -> None:
        self.directory = data_dir / KEY_DIRECTORY
        #: The paths of this replica's certificate and root CAs. The files may not exist.
        self.tls_files = TrustFiles.in_directory(self.directory)
        self.shared = SharedKeys()
        self._ca_cache: dict[str, IssuingCa] = {}
        path = self.directory / SHARED_KEYS_FILE
        try:
            self.shared = SharedKeys.decode(read_bounded(path, MAX_SHARED_BYTES))
        except KeyUnreadable as error:
            raise FilesUnusable(f"{path}: {error}") from error
        except FilesUnusable as error:
            if not isinstance(error.__cause__, FileNotFoundError | NotADirectoryError):
                raise

    def get(self, name: str) -> bytes | None:
        """Returns an entry of the shared keys, or None."""
        return self.shared.entries.get(name)

    def load_ca(self, at: datetime, name: str = CA_ENTRY) -> IssuingCa | None:
        """Returns the CA in entry `name`, or None. Raises `KeyUnreadable` or `CertificateRejected`."""
        # Read the cache before the entry, because another thread may call `replace` in between.
        cache, pem = self._ca_cache, self.get(name)
        if pem is None:
            return None
        if name not in cache:
            chain = parse_pem(pem)
            cache[name] = IssuingCa.from_chain(read_ca_key(pem), chain[:-1] or chain, chain[-1:], at)
        return cache[name]

    def initialize(self, signer: Ed25519Signer, entries: Mapping[str, bytes]) -> None:
        """Stores the shared keys of a new or replaced controller, with a new storage key."""
        self.replace(SharedKeys(storage_key=secrets.token_bytes(32)).with_changes(signer, entries))

    def install(self, exported_keys: bytes) -> None:
        """Stores the shared keys that another replica has exported. Also raises `KeyUnreadable`."""
        self.replace(SharedKeys.decode(exported_keys))

    def replace(self, shared: SharedKeys) -> None:
        """Replaces the shared keys on this replica only."""
        write_file(self._ensure_directory() / SHARED_KEYS_FILE, shared.encode(), private=True)
        self.shared, self._ca_cache = shared, {}

    def write_identity(self, key_pem: bytes, certificates: Iterable[x509.Certificate]) -> None:
        """Replaces this replica's key and certificates."""
        write_identity(self._ensure_directory(), key_pem, certificates)

    def write_roots(self, roots: Iterable[x509.Certificate]) -> None:
        """Replaces the roots that this replica trusts."""
        write_roots(self._ensure_directory(), roots)

    def _ensure_directory(self) -> Path:
        try:
            make_private_directory(self.directory)
        except OSError as error:
            raise FilesUnusable(f"failed to create {self.directory}: {error.strerror}") from error
        return self.directory


def ca_to_pem(ca: IssuingCa) -> bytes:
    """Encodes a CA as a key store entry: its plaintext key or key reference, followed by its chain up to the root."""
    return key_to_pem(ca.key) + to_pem(ca.certificates)


def _parse_signer(pem: bytes) -> Ed25519Signer:
    return Ed25519Signer(read_signing_key(pem))
