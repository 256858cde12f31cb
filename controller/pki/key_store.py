"""The keys and certificates that a controller changes by itself, in the directory `keys` of its `data_dir`.

    identity.pem   this replica's key and certificates
    roots.pem      the roots that it trusts
    shared.json    what all replicas have alike: signing keys, the authority of the domain, and the seeds for secrets

The files that the settings name only begin these: they count until the controller has stored something in their place.
`controller.pki.key_sharing` brings `shared.json` to all replicas.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from cryptography import x509

from controller.config.named_files import KEY_DIRECTORY, SHARED_KEYS_FILE
from controller.pki.signing import Ed25519Signer
from souverix.pkcs11.keys import (
    read_authority_key,
)
from souverix.trust.authority import Authority
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import parse_pem, to_pem
from souverix.trust.durable_files import make_private_directory
from souverix.trust.errors import FilesUnusable, KeyUnreadable
from souverix.trust.files import TrustFiles, write_file, write_identity, write_roots
from souverix.trust.keys import read_signing_key
from souverix.trust.keys import to_pem as key_to_pem

#: The entry with the domain's authority, as `authority_pem` makes it.
AUTHORITY = "authority"

#: The entry with the signing key that is about to be put in force.
NEXT_SIGNING_KEY = "next-signing-key"

#: The entry with the incarnation in which the signing key was last rotated, as a decimal number.
ROTATION_INCARNATION = "rotation-incarnation"

#: How many signing keys are kept. A replica that has missed this many rotations must join again.
MAX_SIGNING_KEYS = 64

#: Largest size of the shared keys, in bytes. They are one value in etcd. An authority takes about 3 KiB.
MAX_SHARED_BYTES = 512 * 1024


@dataclass(frozen=True, slots=True)
class SharedKeys:
    """The private keys that all replicas of a controller have."""

    #: Of two versions, the higher one counts. 0: nothing is stored. It is a time in milliseconds, so that a change
    #: after a restore also replaces the later changes that the backup lacks.
    version: int = 0
    #: The signing keys that were put in force, the newest last. A restored log may need an earlier one.
    signing_keys: tuple[Ed25519Signer, ...] = field(default=(), repr=False)
    #: Other keys by name, as PEM or other text.
    entries: Mapping[str, bytes] = field(default_factory=dict, repr=False)

    @classmethod
    def decode(cls, data: bytes) -> SharedKeys:
        """Reads what `encode` returns. Raises `KeyUnreadable`."""
        try:
            found = json.loads(data)
            return cls(
                int(found["version"]),
                tuple(_signer(pem.encode()) for pem in found["signing_keys"]),
                {name: pem.encode() for name, pem in found["entries"].items()},
            )
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise KeyUnreadable("these are not the keys of a controller") from error

    def encode(self) -> bytes:
        """Returns the keys as JSON, not encrypted. Raises `KeyUnreadable` if they are too large to be read again."""
        document = {
            "version": self.version,
            "signing_keys": [key.pem.decode() for key in self.signing_keys],
            "entries": {name: pem.decode() for name, pem in self.entries.items()},
        }
        data = json.dumps(document, indent=1).encode()
        if len(data) > MAX_SHARED_BYTES:
            raise KeyUnreadable(f"keys of {len(data)} bytes; at most {MAX_SHARED_BYTES} are stored")
        return data

    @property
    def next_signing_key(self) -> Ed25519Signer | None:
        """The signing key that is about to be put in force, or None. Raises `KeyUnreadable`."""
        pem = self.entries.get(NEXT_SIGNING_KEY)
        return None if pem is None else _signer(pem)

    @property
    def rotation_incarnation(self) -> int:
        """The incarnation in which the signing key was last rotated, or 0."""
        return int(self.entries.get(ROTATION_INCARNATION, 0))

    def has_signed_with(self, key: Ed25519Signer) -> bool:
        """Returns whether a key is among the signing keys."""
        return any(each.key_id == key.key_id for each in self.signing_keys)

    def changed(self, in_force: Ed25519Signer, changes: Mapping[str, bytes | None]) -> SharedKeys:
        """Returns the next version, which has the signing key in force. None removes an entry."""
        keys, entries, next_key = self.signing_keys, dict(self.entries), self.next_signing_key
        if not self.has_signed_with(in_force):
            # A key that succeeds none was granted from above, as after a theft: the earlier ones open nothing any more.
            succeeds = next_key is not None and next_key.key_id == in_force.key_id
            keys = (*keys, in_force)[-MAX_SIGNING_KEYS:] if succeeds else (in_force,)
            entries.pop(NEXT_SIGNING_KEY, None)
        return SharedKeys(
            max(self.version + 1, time.time_ns() // 1_000_000),
            keys,
            {name: pem for name, pem in {**entries, **changes}.items() if pem is not None},
        )


class KeyStore:
    """The key store of one replica. Raises `FilesUnusable` if its shared keys cannot be read.

    Its methods that write raise `FilesUnusable`. It creates nothing before the first of them is called.
    """

    def __init__(self, data_dir: Path) -> None:
        self.directory = data_dir / KEY_DIRECTORY
        #: This replica's certificate and roots. They need not exist.
        self.tls_files = TrustFiles.in_directory(self.directory)
        self.shared = SharedKeys()
        self._authorities: dict[str, Authority] = {}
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

    def authority(self, at: datetime, name: str = AUTHORITY) -> Authority | None:
        """Returns the authority in an entry, or None. Raises `KeyUnreadable`, `CertificateRefused`."""
        # The cache is taken first: `replace` may run meanwhile, in another thread.
        opened, pem = self._authorities, self.get(name)
        if pem is None:
            return None
        if name not in opened:
            chain = parse_pem(pem)
            opened[name] = Authority.opened(
                read_authority_key(pem), chain[:-1] or chain, chain[-1:], at
            )
        return opened[name]

    def begin(self, signer: Ed25519Signer, entries: Mapping[str, bytes]) -> None:
        """Stores the first shared keys of a new controller."""
        self.replace(SharedKeys().changed(signer, entries))

    def install(self, exported: bytes) -> None:
        """Stores the shared keys that another replica has exported. Also raises `KeyUnreadable`."""
        self.replace(SharedKeys.decode(exported))

    def replace(self, shared: SharedKeys) -> None:
        """Replaces the shared keys of this replica alone."""
        write_file(self._made() / SHARED_KEYS_FILE, shared.encode(), private=True)
        self.shared, self._authorities = shared, {}

    def write_identity(self, key_pem: bytes, certificates: Iterable[x509.Certificate]) -> None:
        """Replaces this replica's key and certificates."""
        write_identity(self._made(), key_pem, certificates)

    def write_roots(self, roots: Iterable[x509.Certificate]) -> None:
        """Replaces the roots that this replica trusts."""
        write_roots(self._made(), roots)

    def _made(self) -> Path:
        try:
            make_private_directory(self.directory)
        except OSError as error:
            raise FilesUnusable(f"{self.directory} cannot be made: {error.strerror}") from error
        return self.directory


def authority_pem(authority: Authority) -> bytes:
    """Returns an authority as an entry: its key in clear or its reference, and its certificates up to the root."""
    return key_to_pem(authority.key) + to_pem(authority.certificates)


def _signer(pem: bytes) -> Ed25519Signer:
    return Ed25519Signer(read_signing_key(pem))
