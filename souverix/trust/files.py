"""Files with a private key, its certificate chain, and the trusted roots: names, atomic writes, and reloading.

Key and chain are in one file, so that they change together. Separate files, as other tools write them, can be read,
too. While only one of the two has been replaced, they do not match, and the previous credentials stay in use.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Generic, TypeVar

from cryptography import x509

from souverix.trust.authority import Authority
from souverix.trust.bounded_files import read_bounded
from souverix.trust.certificates import (
    MAX_CHAIN,
    MAX_PEM_BYTES,
    MAX_ROOTS,
    Chain,
    identity_of,
    issuer_among,
    parse_pem,
    path_to_root,
    to_pem,
    verify_chain,
)
from souverix.trust.durable_files import write_durably
from souverix.trust.errors import CertificateRefused, FilesUnusable, KeyUnreadable
from souverix.trust.identity import Identity, dns_name_of
from souverix.trust.keys import MAX_KEY_BYTES, TlsKey, is_encrypted, read_tls_key
from souverix.trust.keys import to_pem as key_to_pem
from souverix.trust.lineage import lineage_of

if TYPE_CHECKING:
    from souverix.tpm.keys import NodeKeys

#: Private key and certificates: the owner's first, without the root.
IDENTITY_FILE = "identity.pem"

#: Certificates of the trusted roots.
ROOTS_FILE = "roots.pem"

#: An authority's private key, which may be encrypted, and its certificates: its own first, without the root. For the
#: root itself, the file has the root's certificate. The key's file may hold a pkcs11: URI instead.
AUTHORITY_KEY_FILE = "ca-key.pem"
AUTHORITY_FILE = "ca.pem"

T = TypeVar("T")

#: Returns an authority's key for the content of its file, its passphrase, and the public key of its certificate.
KeyReader = Callable[[bytes, bytes | None, object], TlsKey]

_KEY_BLOCK = re.compile(
    rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----", re.DOTALL
)


@dataclass(frozen=True, slots=True)
class Credentials:
    """A key, its certificates and the trusted roots. They match each other; their validity is not checked yet."""

    key: TlsKey = field(repr=False, compare=False)
    certificates: tuple[x509.Certificate, ...]
    roots: tuple[x509.Certificate, ...]
    #: The keys of a node in its TPM, of which `key` is one. None: `key` is in a file.
    tpm_keys: NodeKeys | None = field(default=None, repr=False, compare=False)

    @property
    def leaf(self) -> x509.Certificate:
        """The owner's own certificate."""
        return self.certificates[0]

    @property
    def identity(self) -> Identity:
        """The owner's identity. Raises `CertificateRefused`."""
        return identity_of(self.leaf)

    @property
    def authorities(self) -> tuple[x509.Certificate, ...]:
        """The authorities above the owner, the nearest first, including the root. Raises `CertificateRefused`."""
        # The root is found by its signature, because two roots have the same name while roots are replaced.
        root = issuer_among(self.certificates[-1], self.roots)
        beyond = () if root is None or root in self.certificates else (root,)
        return (*self.certificates[1:], *beyond)

    @property
    def path(self) -> tuple[str, ...]:
        """The domains from the root's to the owner's. Raises `CertificateRefused`."""
        return path_to_root(self.certificates, self.roots)

    def controller_name(self, levels_up: int = 0) -> str:
        """The DNS name of the controller of the owner's domain, or of the domain `levels_up` above it.

        Raises `CertificateRefused`, `NameInvalid`.
        """
        path = self.path
        return dns_name_of(path[: max(1, len(path) - levels_up)], self.identity.trust_domain)

    def verified(self, at: datetime) -> Chain:
        """The verified chain, valid at `at`. Raises `CertificateRefused`."""
        return verify_chain(self.certificates, self.roots, at)

    @property
    def key_pem(self) -> bytes:
        """The private key as PEM, not encrypted; or the keys in a TPM, in the form that only it can use."""
        return self.tpm_keys.to_pem() if self.tpm_keys else key_to_pem(self.key)

    @property
    def chain_pem(self) -> bytes:
        """The certificates presented to the other side: the leaf, then the authorities without the root."""
        return to_pem(c for c in self.certificates if c not in self.roots)

    @property
    def roots_pem(self) -> bytes:
        """The trusted roots as PEM."""
        return to_pem(self.roots)


@dataclass(frozen=True, slots=True)
class TrustFiles:
    """Paths of key, chain and roots. Certificate and key may be the same file."""

    #: PEM file with the certificate chain.
    certificate: Path
    #: PEM file with the private key.
    key: Path
    #: PEM file with the trusted roots.
    roots: Path

    @classmethod
    def in_directory(cls, directory: Path) -> TrustFiles:
        """The files in a directory, under their usual names."""
        identity = directory / IDENTITY_FILE
        return cls(identity, identity, directory / ROOTS_FILE)

    def read(self) -> Credentials:
        """Reads the files. Raises `FilesUnusable`, which names the file and the next step."""
        pem = read_bounded(self.certificate, MAX_PEM_BYTES + MAX_KEY_BYTES)
        certificates = _parsed(self.certificate, pem)
        # Read a shared file only once: it may be replaced between two reads.
        one = self.key == self.certificate
        key_pem = pem if one else read_bounded(self.key, MAX_PEM_BYTES + MAX_KEY_BYTES)
        _check_private(self.key)
        block = _KEY_BLOCK.search(key_pem)
        tpm_keys = tpm_keys_in(self.key, key_pem)
        try:
            key = tpm_keys.tls if tpm_keys else read_tls_key(block.group() if block else key_pem)
        except KeyUnreadable as error:
            raise FilesUnusable(f"{self.key}: {error}") from error
        if key.public_key() != certificates[0].public_key():
            raise FilesUnusable(
                f"{self.key} is not the key of the first certificate in {self.certificate}; replace both together"
            )
        credentials = Credentials(key, certificates, read_roots(self.roots), tpm_keys)
        try:
            _ = credentials.path, lineage_of(credentials.leaf)
        except CertificateRefused as error:
            raise FilesUnusable(f"{self.certificate}: {error}") from error
        return credentials


def tpm_keys_in(path: Path, pem: bytes) -> NodeKeys | None:
    """Returns the keys in a TPM that the content of a file names, if any. Needs no TPM. Raises `FilesUnusable`."""
    if b"-----BEGIN SOUVERIX TPM" not in pem:
        return None
    from souverix.tpm.keys import NodeKeys  # Programs without a TPM would keep it in their memory.

    try:
        return NodeKeys.from_pem(pem)
    except ValueError as error:
        raise FilesUnusable(f"{path}: {error}") from error


class Reloaded(Generic[T]):
    """The content of files, as `read` returns it. Raises `FilesUnusable` if the first read fails."""

    def __init__(self, read: Callable[[], T], *paths: Path) -> None:
        self._read = read
        self._paths = paths
        self._stamps = [stamp_of(path) for path in paths]
        self.current = read()
        #: Called after `current` has changed.
        self.on_change: list[Callable[[], None]] = []

    def reload(self) -> bool:
        """Reads the files again if they have changed. Returns whether `current` has changed.

        Raises `FilesUnusable` if they cannot be used. Then `current` stays, and the next call tries again.
        """
        stamps = [stamp_of(path) for path in self._paths]
        if stamps == self._stamps:
            return False
        found = self._read()
        self._stamps = stamps
        if found == self.current:
            return False
        self.current = found
        for listener in self.on_change:
            listener()
        return True


class ReloadedCredentials(Reloaded[Credentials]):
    """Credentials that are reloaded from their files."""

    def __init__(self, files: TrustFiles) -> None:
        super().__init__(files.read, files.certificate, files.key, files.roots)
        self.files = files


class ReloadedAuthority:
    """An authority that is reloaded from its files. Its passphrase is the first line of `passphrase_file`."""

    def __init__(self, directory: Path, passphrase_file: Path | None, read_key: KeyReader) -> None:
        self._read_key = read_key
        self.directory = directory
        self._passphrase_file = passphrase_file
        self._stamp: object = None
        self._read: Authority | None = None

    def current(self, at: datetime) -> Authority:
        """The authority, as its files are now. Raises `FilesUnusable`, `KeyUnreadable`."""
        stamp = tuple(
            stamp_of(self.directory / name)
            for name in (AUTHORITY_FILE, AUTHORITY_KEY_FILE, ROOTS_FILE)
        )
        if self._read is None or stamp != self._stamp:
            passphrase = None
            if self._passphrase_file is not None:
                passphrase = read_bounded(self._passphrase_file, MAX_KEY_BYTES).split(b"\n")[0]
            self._read = read_authority(self.directory, passphrase, at, self._read_key)
            self._stamp = stamp
        return self._read


def _in_software(pem: bytes, passphrase: bytes | None, _public_key: object) -> TlsKey:
    return read_tls_key(pem, passphrase)


def read_authority(
    directory: Path,
    passphrase: bytes | None,
    at: datetime,
    read_key: KeyReader = _in_software,
) -> Authority:
    """Reads an authority's key and certificates from a directory. Raises `FilesUnusable`, `KeyUnreadable`."""
    file = directory / AUTHORITY_FILE
    certificates = _parsed(file, read_bounded(file, MAX_PEM_BYTES))
    path = directory / AUTHORITY_KEY_FILE
    key_pem = read_bounded(path, MAX_KEY_BYTES)
    _check_private(path)
    key = read_key(key_pem, passphrase, certificates[0].public_key())
    try:
        return Authority.opened(key, certificates, read_roots(directory / ROOTS_FILE), at)
    except CertificateRefused as error:
        raise FilesUnusable(f"{file}: {error}") from error


def authority_key_is_encrypted(directory: Path) -> bool:
    """Whether `read_authority` needs a passphrase. Raises `FilesUnusable`."""
    return is_encrypted(read_bounded(directory / AUTHORITY_KEY_FILE, MAX_KEY_BYTES))


def write_authority(
    directory: Path, certificates: Sequence[x509.Certificate], key_pem: bytes | None
) -> None:
    """Writes an authority's certificates and key; never overwrites files. Raises `FilesUnusable`.

    `certificates` reach up to the root. `key_pem` is None if the key was made elsewhere.
    """
    if key_pem is not None:
        write_file(directory / AUTHORITY_KEY_FILE, key_pem, private=True, replace=False)
    chain = certificates[:-1] or certificates
    write_file(directory / AUTHORITY_FILE, to_pem(chain), private=False, replace=False)
    write_file(directory / ROOTS_FILE, to_pem(certificates[-1:]), private=False, replace=False)


def read_roots(path: Path) -> tuple[x509.Certificate, ...]:
    """The trusted roots in a file. Raises `FilesUnusable`."""
    return _parsed(path, read_bounded(path, MAX_PEM_BYTES), MAX_ROOTS)


def write_identity(
    directory: Path, key_pem: bytes, certificates: Iterable[x509.Certificate]
) -> None:
    """Replaces the key and its chain in the directory, both or neither. Raises `FilesUnusable`."""
    write_file(directory / IDENTITY_FILE, key_pem + to_pem(certificates), private=True)


def write_roots(directory: Path, roots: Iterable[x509.Certificate]) -> None:
    """Replaces the trusted roots in the directory. Raises `FilesUnusable`."""
    write_file(directory / ROOTS_FILE, to_pem(roots), private=False)


def add_roots(directory: Path, roots: Iterable[x509.Certificate]) -> None:
    """Adds trusted roots to those in the directory. Raises `FilesUnusable`.

    While roots are replaced, leaves of the old and of the new root are accepted.
    """
    path = directory / ROOTS_FILE
    trusted = read_roots(path) if path.exists() else ()
    merged = tuple(dict.fromkeys((*trusted, *roots)))
    if merged != trusted:
        write_roots(directory, merged)


def write_file(path: Path, data: bytes, *, private: bool, replace: bool = True) -> None:
    """Does the same as `write_durably`, but raises `FilesUnusable`."""
    try:
        write_durably(path, data, private=private, replace=replace)
    except FileExistsError as error:
        raise FilesUnusable(f"{path} is there already, and is not overwritten") from error
    except OSError as error:
        raise FilesUnusable(f"{path} cannot be written: {error.strerror}") from error


def _parsed(path: Path, data: bytes, limit: int = MAX_CHAIN) -> tuple[x509.Certificate, ...]:
    try:
        return parse_pem(data, limit)
    except CertificateRefused as error:
        raise FilesUnusable(f"{path}: {error}") from error


def _check_private(path: Path) -> None:
    if path.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH):
        raise FilesUnusable(f"{path} holds a private key and is open to everybody: chmod 600 it")


def stamp_of(path: Path) -> object:
    """A value that changes when a file is replaced or written to; None if the file does not exist."""
    try:
        found = path.stat()
    except OSError:
        return None
    return (found.st_mtime_ns, found.st_size, found.st_ino)
