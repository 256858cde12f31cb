"""Reads CA directories, certificate signing requests, certificates and passphrase files."""

import os
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import click
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import ClientError
from souverix.inputs.secrets import read_passphrase, read_password
from souverix.inputs.text import InputError
from souverix.pkcs11.keys import read_ca_key
from souverix.trust.bounded_files import read_bounded
from souverix.trust.ca import MAX_REQUEST_BYTES, IssuingCa, verify_csr
from souverix.trust.certificates import MAX_PEM_BYTES, MAX_ROOTS, parse_der, parse_pem
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import (
    CA_FILE,
    CA_KEY_FILE,
    IDENTITY_FILE,
    ROOTS_FILE,
    is_ca_key_encrypted,
    read_ca,
    require_writable,
)

#: The certificate chain file, written instead of identity.pem when the private key is on another machine.
CHAIN_FILE = "chain.pem"

#: The maximum number of certificates read from one file: a full chain followed by all trusted roots.
MAX_CERTIFICATES_PER_FILE = MAX_ROOTS + 12


class _FileExists(ClientError):
    """An output file already exists."""

    exit_code = ExitCode.CONFLICT


def require_files_absent(directory: Path, *names: str) -> None:
    """Raises `ClientError` if one of the files already exists."""
    for name in names:
        if os.path.lexists(directory / name):
            raise _FileExists(
                f"{directory / name} already exists and will not be overwritten",
                "choose a different path with --out, or move the existing file",
            )


def require_creatable(path: Path) -> None:
    """Raises `ClientError` if a file already exists, and `FileUnwritable` if it cannot be written."""
    require_files_absent(path.parent, path.name)
    require_writable(path)


def create_private_directory(directory: Path) -> None:
    """Creates a directory that only its owner can access, if it does not exist."""
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)


def load_ca(directory: Path, passphrase: bytes | None) -> IssuingCa:
    """Loads the CA in a directory, prompting for a passphrase or PIN if needed. Raises `TrustError` or `OSError`."""
    if not is_ca_key_encrypted(directory):
        passphrase = None
    elif passphrase is None:
        passphrase = ask_passphrase(f"Passphrase for {directory / CA_KEY_FILE}")
    read_key = partial(read_ca_key, ask_pin=ask_passphrase)
    return read_ca(directory, passphrase, datetime.now(UTC), read_key)


def ask_passphrase(prompt: str, *, twice: bool = False) -> bytes:
    """Asks for a passphrase on the terminal."""
    passphrase: str = click.prompt(prompt, hide_input=True, confirmation_prompt=twice, err=True)
    return passphrase.encode()


# The following functions are used as click option types. They raise `TrustError` or `OSError`.


def read_passphrase_file(path: str) -> bytes:
    """Returns the passphrase on the first line of a file."""
    with open(path, "rb") as file:
        return read_passphrase(file)


def read_new_passphrase_file(path: str) -> bytes:
    """Returns the passphrase for a new key. Raises `FilesUnusable` unless it is text that a user could also type."""
    try:
        with open(path, "rb") as file:
            return read_password(file).encode()
    except InputError as error:
        raise FilesUnusable(f"{path}: {error}") from error


def read_csr_public_key(path: str) -> EllipticCurvePublicKey:
    """Returns the public key in a certificate request."""
    return verify_csr(read_bounded(Path(path), MAX_REQUEST_BYTES))


def load_certificates(path: str) -> tuple[x509.Certificate, ...]:
    """Reads the certificates from a PEM or DER file.

    If `path` is a directory, reads the first file found among the identity, chain, CA and roots files. Raises
    `FilesUnusable` if none of these files exists.
    """
    file = Path(path)
    if file.is_dir():
        names = (IDENTITY_FILE, CHAIN_FILE, CA_FILE, ROOTS_FILE)
        file = next((file / name for name in names if (file / name).is_file()), file)
        if file.is_dir():
            raise FilesUnusable(f"{path} contains no {', '.join(names[:-1])} or {names[-1]}")
    data = read_bounded(file, MAX_PEM_BYTES)
    return parse_pem(data, MAX_CERTIFICATES_PER_FILE) if b"-----BEGIN" in data else (parse_der(data),)
