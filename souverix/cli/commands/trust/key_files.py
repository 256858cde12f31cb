"""Private keys that are named by a file or by a pkcs11: URI, and the command that moves one into a PKCS#11 token."""

from __future__ import annotations

from pathlib import Path

import click
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from souverix.cli import options
from souverix.cli.commands.trust.authority_files import ask_passphrase, passphrase_in, require_new
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.pkcs11.keys import ensure_signing_key, import_key, open_key, stored_key
from souverix.pkcs11.options import ask_pin
from souverix.pkcs11.uri import EXAMPLE, KeyUri, is_uri
from souverix.settings.options import option
from souverix.trust.evidence.keys import SUPPORTED_KEYS, is_supported
from souverix.trust.evidence.release_statements import PrivateKey
from souverix.trust.files import write_file
from souverix.trust.keys import NamedKey, is_encrypted, to_pem

group = Verbs(
    "key",
    help="Put private keys into a PKCS#11 token, such as an HSM. Works offline.\n\n"
    "Both commands write a file with the key's URI and its public key. It is no secret, and is accepted in place of"
    " the file of a root's, an authority's or a signer's key. Without pin-source, the PIN is asked for.\n\n"
    "\b\n"
    f"souverixctl pki key import release.pem --key-uri '{EXAMPLE}' --out release.key",
)

_key_option = option("--key-uri URI", f"Where the key shall be: {EXAMPLE}.", "uri", required=True)
_out_option = option(
    "--out FILE",
    "File for the URI and the public key. An existing file is not overwritten.",
    type=options.FILE,
    required=True,
)


@group.command("generate", short_help="Generate an Ed25519 key in a PKCS#11 token.")
@_key_option
@_out_option
def generate(session: Session, uri: str, out: Path) -> None:
    """Generate an Ed25519 key, as a root key or for signing releases. A key that is there already is taken.

    \b
    souverixctl pki key generate --key-uri 'pkcs11:token=hsm;object=release?module-path=/opt/hsm.so' --out release.key
    """
    require_new(out.parent, out.name)
    key = ensure_signing_key(KeyUri.parse(uri), ask_pin)
    write_file(out, to_pem(key), private=True, replace=False)
    session.output.note(f"{out} names the key, and has its public key")


@group.command("import", short_help="Copy the key in a file into a PKCS#11 token.")
@click.argument("file", metavar="FILE")
@_key_option
@option(
    "--passphrase-file FILE",
    "File with the key's passphrase. Default: it is asked for.",
    "passphrase",
    type=passphrase_in,
)
@_out_option
def import_(session: Session, file: str, uri: str, passphrase: bytes | None, out: Path) -> None:
    """Copy the key in FILE into a PKCS#11 token, and test it there. It stays the same key, so nothing is rotated.

    FILE is not changed. The setting ca.key does the same for the key of a running controller.

    \b
    souverixctl pki key import old.pem --key-uri 'pkcs11:token=hsm;object=old?module-path=/opt/hsm.so' --out old.key
    """
    require_new(out.parent, out.name)
    target, key = KeyUri.parse(uri), private_key(file, passphrase)
    if isinstance(key, NamedKey):
        raise BadInput(
            "the key is in a PKCS#11 token already", "copy it with the manufacturer's tools"
        )
    write_file(out, import_key(key, target, ask_pin).reference, private=True, replace=False)
    session.output.note(
        f"{target.name} signs: use {out} from now on, and erase {file} and its copies"
    )


def private_key(path: str, passphrase: bytes | None) -> PrivateKey:
    """Returns the key in a file, or at a URI. Raises `BadInput` and `TrustError`."""
    pem = stored_key(path)
    if not is_encrypted(pem):
        passphrase = None
    elif passphrase is None:
        passphrase = ask_passphrase(f"Passphrase of {path}")
    try:
        key = open_key(pem, ask_pin) if is_uri(pem) else load_pem_private_key(pem, passphrase)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise BadInput(
            f"{path} is no private key in PEM, or has another passphrase",
            "cosign's own format is not read: make a key with openssl, and give it to `cosign import-key-pair`",
        ) from error
    if not (isinstance(key, PrivateKey) and is_supported(key.public_key())):
        raise BadInput(f"{path}: {SUPPORTED_KEYS}")
    return key
