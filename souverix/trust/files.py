"""Reads, atomically writes and reloads private keys, certificate chains and trusted roots.

A key and its chain are stored in one file, so that they change atomically. Separate files from other tools are also
supported. If only one of them has been replaced so far, the previous credentials stay in use until they match again.
"""

import re
import stat
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from io import BytesIO
from pathlib import Path

from cryptography import x509

from souverix.files import probe_write, write_durably
from souverix.inputs.secrets import read_passphrase
from souverix.trust.anchors import build_anchor, get_ca_refs
from souverix.trust.bounded_files import read_bounded
from souverix.trust.ca import IssuingCa
from souverix.trust.ca_pins import CaPins
from souverix.trust.certificates import (
    MAX_CHAIN_LENGTH,
    MAX_PEM_BYTES,
    MAX_ROOTS,
    Chain,
    certificate_identity,
    find_issuer,
    find_trust_domain,
    parse_pem,
    path_to_root,
    to_pem,
    verify_chain,
)
from souverix.trust.errors import CertificateRejected, FilesUnusable, FileUnwritable, KeyUnreadable
from souverix.trust.identity import Identity, get_domain_dns_name
from souverix.trust.keys import MAX_KEY_BYTES, TlsKey, is_encrypted, read_tls_key
from souverix.trust.keys import to_pem as key_to_pem
from souverix.trust.lineage import get_lineage

# Imported lazily to save memory without a TPM.
lazy from souverix.tpm.keys import NodeKeys

#: A dataclass evaluates the annotations of its fields, which would trigger the lazy import, but not an alias.
type _TpmKeys = NodeKeys

#: The private key and certificate chain, leaf first and without the root.
IDENTITY_FILE = "identity.pem"

#: The trusted root certificates.
ROOTS_FILE = "roots.pem"

#: A CA's private key (optionally encrypted, or a pkcs11: URI) and its certificate chain. The chain starts with the CA's
#: own certificate and omits the root, unless the CA is the root.
CA_KEY_FILE = "ca-key.pem"
CA_FILE = "ca.pem"


#: A function that loads a CA key, given the key file's contents, the passphrase and the certificate's public key.
KeyReader = Callable[[bytes, bytes | None, object], TlsKey]

_KEY_BLOCK = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?-----END [A-Z ]*PRIVATE KEY-----", re.DOTALL)


@dataclass(frozen=True)
class Credentials:
    """A private key with its matching certificate chain and trusted roots. Their validity is not yet verified."""

    key: TlsKey = field(repr=False, compare=False)
    certificates: tuple[x509.Certificate, ...]
    roots: tuple[x509.Certificate, ...]
    #: The node's TPM keys, which include `key`, or None if the key is stored in a file.
    tpm_keys: _TpmKeys | None = field(default=None, repr=False, compare=False)

    @property
    def leaf(self) -> x509.Certificate:
        """The leaf certificate."""
        return self.certificates[0]

    @property
    def identity(self) -> Identity:
        """The identity in the leaf certificate. Raises `CertificateRejected`."""
        return certificate_identity(self.leaf)

    @property
    def ca_chain(self) -> tuple[x509.Certificate, ...]:
        """The CA chain, from the direct issuer to the root. Raises `CertificateRejected`."""
        # Match the root by signature, because the old and new roots have the same name during a rotation.
        root = find_issuer(self.certificates[-1], self.roots)
        missing_root = () if root is None or root in self.certificates else (root,)
        return (*self.certificates[1:], *missing_root)

    @property
    def path(self) -> tuple[str, ...]:
        """The domain path from the root domain to the leaf's domain. Raises `CertificateRejected`."""
        return path_to_root(self.certificates, self.roots)

    @cached_property
    def generations(self) -> tuple[int, ...]:
        """The CA generation of each domain in `path`. Raises `CertificateRejected`."""
        return tuple(ca.generation for ca in get_ca_refs(self.ca_chain))

    @cached_property
    def pins(self) -> CaPins:
        """The holder's CA pins: its own chain, and newer CAs that it has seen since. Raises `TrustError`."""
        pins, cas = CaPins(), self.ca_chain
        pins.learn(get_ca_refs(cas))
        for depth in reversed(range(len(cas))):
            anchor = build_anchor(cas[depth:])
            # The root is no anchor, because it has also signed the root domain's former CAs.
            if cas[depth] not in self.roots:
                pins.set_anchor(anchor.server_name, anchor)
        return pins

    def controller_name(self, levels_up: int = 0) -> str:
        """Returns the controller DNS name for the leaf's domain, or for its ancestor `levels_up` levels higher.

        Raises `CertificateRejected`, `NameInvalid`.
        """
        path = self.path
        return get_domain_dns_name(path[: max(1, len(path) - levels_up)], self.identity.trust_domain)

    def verify(self, at: datetime) -> Chain:
        """Verifies the chain at time `at` and returns it. Raises `CertificateRejected`."""
        return verify_chain(self.certificates, self.roots, at)

    @property
    def key_pem(self) -> bytes:
        """The unencrypted PEM private key, or the wrapped keys if they are protected by a TPM."""
        return self.tpm_keys.to_pem() if self.tpm_keys else key_to_pem(self.key)

    @property
    def chain_pem(self) -> bytes:
        """The PEM chain to present to peers: the leaf followed by the intermediate CAs."""
        return to_pem(certificate for certificate in self.certificates if certificate not in self.roots)

    @property
    def roots_pem(self) -> bytes:
        """The trusted roots as PEM."""
        return to_pem(self.roots)


@dataclass(frozen=True, slots=True)
class TrustFiles:
    """The paths of the certificate chain, key and roots. The chain and key may be in the same file."""

    #: PEM file with the certificate chain.
    certificate: Path
    #: PEM file with the private key.
    key: Path
    #: PEM file with the trusted roots.
    roots: Path

    @classmethod
    def in_directory(cls, directory: Path) -> TrustFiles:
        """Returns the paths of the standard files in a directory."""
        identity = directory / IDENTITY_FILE
        return cls(identity, identity, directory / ROOTS_FILE)

    def read(self) -> Credentials:
        """Reads the files and checks that they are consistent. Raises `FilesUnusable`."""
        pem = read_bounded(self.certificate, MAX_PEM_BYTES + MAX_KEY_BYTES)
        certificates = _parse_certificates(self.certificate, pem)
        # Read a shared file only once: it may be replaced between two reads.
        is_same_file = self.key == self.certificate
        key_pem = pem if is_same_file else read_bounded(self.key, MAX_PEM_BYTES + MAX_KEY_BYTES)
        _check_private(self.key)
        block = _KEY_BLOCK.search(key_pem)
        tpm_keys = parse_tpm_keys(self.key, key_pem)
        try:
            key = tpm_keys.tls if tpm_keys else read_tls_key(block.group() if block else key_pem)
        except KeyUnreadable as error:
            raise FilesUnusable(f"{self.key}: {error}") from error
        if key.public_key() != certificates[0].public_key():
            raise FilesUnusable(
                f"the key in {self.key} does not match the first certificate in {self.certificate}; "
                "replace both together"
            )
        credentials = Credentials(key, certificates, read_roots(self.roots), tpm_keys)
        try:
            _ = credentials.path, get_lineage(credentials.leaf)
        except CertificateRejected as error:
            raise FilesUnusable(f"{self.certificate}: {error}") from error
        return credentials


def parse_tpm_keys(path: Path, pem: bytes) -> NodeKeys | None:
    """Parses any wrapped TPM keys in a file's contents, without accessing the TPM. Raises `FilesUnusable`."""
    if b"-----BEGIN SOUVERIX TPM" not in pem:
        return None
    try:
        return NodeKeys.from_pem(pem)
    except ValueError as error:
        raise FilesUnusable(f"{path}: {error}") from error


class Reloaded[T]:
    """Caches the result of `read` until one of `paths` changes. Raises `FilesUnusable` if the first read fails."""

    def __init__(self, read: Callable[[], T], *paths: Path) -> None:
        self._read = read
        self._paths = paths
        self._file_versions = [read_file_version(path) for path in paths]
        self.current = read()
        #: Called after `current` has changed.
        self.on_change: list[Callable[[], None]] = []

    def reload(self) -> bool:
        """Rereads the files if they were modified. Returns whether `current` changed.

        Raises `FilesUnusable` if they are invalid, in which case `current` is kept and the next call retries.
        """
        file_versions = [read_file_version(path) for path in self._paths]
        if file_versions == self._file_versions:
            return False
        value = self._read()
        self._file_versions = file_versions
        if value == self.current:
            return False
        self.current = value
        for listener in self.on_change:
            listener()
        return True


class ReloadedCredentials(Reloaded[Credentials]):
    """Credentials that are reloaded from their files."""

    def __init__(self, files: TrustFiles) -> None:
        super().__init__(files.read, files.certificate, files.key, files.roots)
        self.files = files


class ReloadedCa:
    """A CA that is reloaded when its files change. The passphrase is the first line of `passphrase_file`."""

    def __init__(self, directory: Path, passphrase_file: Path | None, read_key: KeyReader) -> None:
        self._read_key = read_key
        self.directory = directory
        self._passphrase_file = passphrase_file
        self._file_version: object = None
        self._ca: IssuingCa | None = None

    def current(self, at: datetime) -> IssuingCa:
        """Returns the CA, reloading it first if its files have changed. Raises `FilesUnusable`, `KeyUnreadable`."""
        file_version = tuple(read_file_version(self.directory / name) for name in (CA_FILE, CA_KEY_FILE, ROOTS_FILE))
        if self._ca is None or file_version != self._file_version:
            passphrase = None
            if self._passphrase_file is not None:
                passphrase = read_passphrase(BytesIO(read_bounded(self._passphrase_file, MAX_KEY_BYTES)))
            self._ca = read_ca(self.directory, passphrase, at, self._read_key)
            self._file_version = file_version
        return self._ca


def _read_software_key(pem: bytes, passphrase: bytes | None, _public_key: object) -> TlsKey:
    return read_tls_key(pem, passphrase)


def read_ca(
    directory: Path, passphrase: bytes | None, at: datetime, read_key: KeyReader = _read_software_key
) -> IssuingCa:
    """Loads a CA from a directory. Raises `FilesUnusable`, `KeyUnreadable`.

    Args:
        directory: Contains ca.pem, ca-key.pem and roots.pem.
        passphrase: The key's passphrase, or None if it is unencrypted.
        at: The time at which the CA chain must be valid.
        read_key: Loads the key. The default does not support PKCS#11 URIs.
    """
    file = directory / CA_FILE
    certificates = _parse_certificates(file, read_bounded(file, MAX_PEM_BYTES))
    path = directory / CA_KEY_FILE
    key_pem = read_bounded(path, MAX_KEY_BYTES)
    _check_private(path)
    key = read_key(key_pem, passphrase, certificates[0].public_key())
    try:
        return IssuingCa.from_chain(key, certificates, read_roots(directory / ROOTS_FILE), at)
    except CertificateRejected as error:
        raise FilesUnusable(f"{file}: {error}") from error


def is_ca_key_encrypted(directory: Path) -> bool:
    """Returns whether `read_ca` needs a passphrase. Raises `FilesUnusable`."""
    return is_encrypted(read_bounded(directory / CA_KEY_FILE, MAX_KEY_BYTES))


def write_ca(directory: Path, certificates: Sequence[x509.Certificate], key_pem: bytes | None) -> None:
    """Writes a CA's certificates and key without overwriting existing files. Raises `FilesUnusable`.

    `certificates` is the full chain including the root. `key_pem` is None if the key was generated elsewhere.
    """
    if key_pem is not None:
        write_file(directory / CA_KEY_FILE, key_pem, private=True, replace=False)
    chain = certificates[:-1] or certificates
    write_file(directory / CA_FILE, to_pem(chain), private=False, replace=False)
    write_file(directory / ROOTS_FILE, to_pem(certificates[-1:]), private=False, replace=False)


def read_roots(path: Path) -> tuple[x509.Certificate, ...]:
    """Reads the trusted root certificates from a file. Raises `FilesUnusable`."""
    roots = _parse_certificates(path, read_bounded(path, MAX_PEM_BYTES), MAX_ROOTS)
    if find_trust_domain(roots) is None:
        raise FilesUnusable(
            f"{path}: {roots[0].subject.rfc4514_string()!r} is not a federation's root CA, because it has no Souverix "
            "SPIFFE ID; use the root CA that `souverix-controller init` or `souverixctl pki init` created"
        )
    return roots


def write_identity(directory: Path, key_pem: bytes, certificates: Iterable[x509.Certificate]) -> None:
    """Atomically replaces the key and certificate chain in a directory. Raises `FilesUnusable`."""
    write_file(directory / IDENTITY_FILE, key_pem + to_pem(certificates), private=True)


def write_roots(directory: Path, roots: Iterable[x509.Certificate]) -> None:
    """Replaces the trusted roots in the directory. Raises `FilesUnusable`."""
    write_file(directory / ROOTS_FILE, to_pem(roots), private=False)


def add_roots(directory: Path, roots: Iterable[x509.Certificate]) -> None:
    """Adds roots to a directory's trusted roots. Raises `FilesUnusable`.

    Existing roots are kept, so that certificates under both the old and the new root are accepted during a rotation.
    """
    path = directory / ROOTS_FILE
    existing_roots = read_roots(path) if path.exists() else ()
    all_roots = tuple(dict.fromkeys((*existing_roots, *roots)))
    if all_roots != existing_roots:
        write_roots(directory, all_roots)


def write_file(path: Path, data: bytes, *, private: bool, replace: bool = True) -> None:
    """Calls `write_durably` with the same `private` and `replace` options, but raises `FilesUnusable` on failure."""
    try:
        write_durably(path, data, private=private, replace=replace)
    except FileExistsError as error:
        raise FilesUnusable(f"{path} already exists and will not be overwritten") from error
    except OSError as error:
        raise FileUnwritable(f"failed to write {path}: {error.strerror}") from error


def require_writable(path: Path) -> None:
    """Raises `FileUnwritable` if `write_file` would fail. Call it before a step whose result the file must record."""
    try:
        probe_write(path)
    except OSError as error:
        raise FileUnwritable(f"cannot write {path}: {error.strerror}; nothing was changed") from error


def _parse_certificates(path: Path, data: bytes, limit: int = MAX_CHAIN_LENGTH) -> tuple[x509.Certificate, ...]:
    try:
        return parse_pem(data, limit)
    except CertificateRejected as error:
        raise FilesUnusable(f"{path}: {error}") from error


def _check_private(path: Path) -> None:
    if path.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH):
        raise FilesUnusable(
            f"private key file {path} is accessible to all users; run chmod 600 on it. FAT32 and exFAT store no "
            "permissions, so copy the key to another disk, or mount the drive with umask=077"
        )


def read_file_version(path: Path) -> object:
    """Returns a value that changes whenever a file is modified or replaced, or None if the file does not exist."""
    try:
        file_stat = path.stat()
    except OSError:
        return None
    return file_stat.st_mtime_ns, file_stat.st_size, file_stat.st_ino
