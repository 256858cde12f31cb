"""`souverixctl pki key`, and the loading of private keys from files or pkcs11: URIs."""

from pathlib import Path

import click
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from souverix.cli import options
from souverix.cli.commands.trust.ca_files import ask_passphrase, read_passphrase_file, require_creatable
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.pkcs11.keys import ensure_signing_key, import_key, open_key, read_key_argument
from souverix.pkcs11.options import ask_pin
from souverix.pkcs11.uri import EXAMPLE, KeyUri, is_uri
from souverix.settings.options import option
from souverix.trust.evidence.keys import SUPPORTED_KEYS, is_supported
from souverix.trust.evidence.release_statements import PrivateKey
from souverix.trust.files import write_file
from souverix.trust.keys import NamedKey, is_encrypted, match_passphrase, to_pem

group = Verbs(
    "key",
    help="Manage private keys in a PKCS#11 token, such as an HSM. Works offline.\n\n"
    "Both commands write a reference file with the key's URI and public key. The file is not secret, and can be used"
    " in place of a root, CA or signing key file. If the URI has no pin-source, you are prompted for the PIN.\n\n"
    "\b\n"
    f"souverixctl pki key import release.pem --key-uri '{EXAMPLE}' --out release.key",
)

_key_option = option(
    "--key-uri URI", f"PKCS#11 URI at which to store the key, such as {EXAMPLE}.", "uri", required=True
)
_out_option = option(
    "--out FILE",
    "Output file for the key's URI and public key. An existing file is not overwritten.",
    type=options.FILE,
    required=True,
)


@group.command("generate", short_help="Generate an Ed25519 key in a PKCS#11 token.")
@_key_option
@_out_option
def generate(session: Session, uri: str, out: Path) -> None:
    """Generate an Ed25519 root key or release signing key in a PKCS#11 token. An existing key at the URI is reused.

    \b
    souverixctl pki key generate --key-uri 'pkcs11:token=hsm;object=release?module-path=/opt/hsm.so' --out release.key
    """
    require_creatable(out)
    key = ensure_signing_key(KeyUri.parse(uri), ask_pin)
    write_file(out, to_pem(key), private=True, replace=False)
    session.output.note(f"key URI and public key written to {out}")


@group.command("import", short_help="Import a private key file into a PKCS#11 token.")
@click.argument("file", metavar="FILE")
@_key_option
@option(
    "--passphrase-file FILE",
    "File containing the key's passphrase. Prompts if omitted.",
    "passphrase",
    type=read_passphrase_file,
)
@_out_option
def import_(session: Session, file: str, uri: str, passphrase: bytes | None, out: Path) -> None:
    """Import the private key in FILE into a PKCS#11 token, and check that the token can sign with it.

    The key itself does not change, so no rotation is needed, and FILE is not modified. To import a running controller's
    CA key, use the ca.key setting instead.

    \b
    souverixctl pki key import old.pem --key-uri 'pkcs11:token=hsm;object=old?module-path=/opt/hsm.so' --out old.key
    """
    require_creatable(out)
    target, key = KeyUri.parse(uri), load_private_key(file, passphrase)
    if isinstance(key, NamedKey):
        raise BadInput("the key is already in a PKCS#11 token", "use the HSM manufacturer's tools to copy it")
    write_file(out, import_key(key, target, ask_pin).reference, private=True, replace=False)
    session.output.note(f"imported and tested {target.name}; use {out} from now on, and erase {file} and any copies")


def load_private_key(path: str, passphrase: bytes | None) -> PrivateKey:
    """Loads a private key from a file or a pkcs11: URI. Raises `BadInput` or `TrustError`."""
    pem = read_key_argument(path)
    if not is_encrypted(pem):
        passphrase = None
    elif passphrase is None:
        passphrase = ask_passphrase(f"Passphrase for {path}")
    passphrase = passphrase and match_passphrase(pem, passphrase)
    try:
        key = open_key(pem, ask_pin) if is_uri(pem) else load_pem_private_key(pem, passphrase)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise BadInput(
            f"failed to load {path}: it is not a PEM private key, or the passphrase is wrong",
            "cosign's native key format is not supported; generate a key with openssl and import it "
            "with `cosign import-key-pair`",
        ) from error
    if not (isinstance(key, PrivateKey) and is_supported(key.public_key())):
        raise BadInput(f"{path}: {SUPPORTED_KEYS}")
    return key
