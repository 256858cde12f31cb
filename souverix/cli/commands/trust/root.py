"""`souverixctl pki root`, which rotates the root signing key and shows, publishes and verifies the root key chain.

Private keys never leave the local machine. The root controller validates a new root key when it is published.
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.cli import options
from souverix.cli.bundles import parse_public_key
from souverix.cli.commands.trust.ca_files import ask_passphrase
from souverix.cli.errors import IntegrityError
from souverix.cli.requests import send
from souverix.cli.results import present, present_write
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.formats.bundle.root_chain import (
    MAX_CHAIN_BYTES,
    MAX_GENESIS_BYTES,
    InvalidRootFile,
    extend_chain,
    read_chain,
    read_genesis,
    root_keys,
)
from souverix.formatting import format_count
from souverix.pkcs11.keys import as_signing_key, open_key, read_key_argument
from souverix.pkcs11.options import ask_pin
from souverix.pkcs11.uri import is_uri
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import KeyUnreadable
from souverix.trust.files import write_file
from souverix.trust.keys import is_encrypted, read_signing_key
from souverix.v1 import signing_key_pb2

group = Verbs(
    "root",
    help="Rotate the root signing key and distribute the root key chain.\n\n"
    "Every controller is configured with a root public key. The first root key signed the federation's bootstrap"
    " record (genesis), and each later root key is signed by its predecessor. Any key in this chain identifies the"
    " same federation.\n\n"
    "\b\n"
    "On an offline machine that has both keys:\n"
    "  souverix-controller keygen --out root-2.pem\n"
    "  souverixctl pki root rotate --genesis genesis.bin --old-key root.pem --new-key root-2.pem --out"
    " root-chain.bin\n"
    "On the root controller, as a fleet-admin:\n"
    "  souverixctl pki root publish root-chain.bin\n"
    "Then update trust.root_public_key and trust.root_chain on each controller, and restart it.",
)

_chain_argument = click.argument("file", metavar="FILE", type=options.FILE)
_file_option = partial(option, type=options.FILE)


@group.command("rotate", short_help="Add a new root key to the root key chain. Works offline.")
@_file_option(
    "--genesis FILE",
    "The federation's latest genesis record: last-genesis.bin beside the root key, or else trust.genesis.",
    required=True,
)
@option("--old-key FILE", "The current root private key, as a file or pkcs11: URI.", required=True)
@option("--new-key FILE", "The new root private key, as a file or pkcs11: URI.", required=True)
@_file_option("--chain FILE", "The current root key chain. Omit for the first rotation.")
@_file_option("--out FILE", "Output file for the new chain. An existing file is not overwritten.", required=True)
def rotate(session: Session, genesis: Path, old_key: str, new_key: str, chain: Path | None, out: Path) -> None:
    """Add a new root key to the chain, signed by both the old and new keys, and print the new public key.

    Run this on an offline machine. The output file is not secret, and has no effect until you publish it.

    \b
    souverixctl pki root rotate --genesis genesis.bin --old-key root.pem --new-key root-2.pem --out root-chain.bin
    """
    bootstrap_record = _parse_file(genesis, MAX_GENESIS_BYTES, read_genesis)
    rotations: Sequence[signing_key_pb2.RootKeyRotation] = ()
    if chain is not None:
        rotations = _parse_file(chain, MAX_CHAIN_BYTES, read_chain).rotations
    try:
        new_chain = extend_chain(rotations, bootstrap_record, _load_root_key(old_key), _load_root_key(new_key))
    except InvalidRootFile as error:
        raise BadInput(
            str(error),
            "check that --old-key is the latest root key, and that --chain and --genesis belong to the same federation",
        ) from error
    _write_chain(out, new_chain)
    new_public_key = root_keys(new_chain.rotations)[-1]
    outcome = f"root key {len(new_chain.rotations)} added; chain written to {out}"
    if session.output.is_table:
        session.output.line(new_public_key)
        session.output.note(f"{outcome}. Publish the chain, then configure every controller with the new key and chain")
    else:
        session.output.document({"rootPublicKey": new_public_key, "chain": str(out)})


@group.command("publish", short_help="Publish a root key chain to the federation.")
@_chain_argument
@options.write_options
def publish(session: Session, file: Path, **option_values: Any) -> None:
    """Publish the new keys in a root key chain to every controller.

    Run this command directly against the root controller. Publishing cannot be undone.

    \b
    souverixctl pki root publish root-chain.bin --dry-run
    """
    chain = _parse_file(file, MAX_CHAIN_BYTES, read_chain)
    reply = send(session, signing_key_pb2.PublishRootChainRequest(chain=chain), option_values)
    present_write(session, reply, f"{format_count(reply.published_count, 'new root')} published")


@group.command("chain", short_help="Show the controller's root key chain.")
@_file_option("--out FILE", "Write the chain to FILE, for use in the trust.root_chain setting.")
def chain(session: Session, out: Path | None) -> None:
    """Show the controller's configured root key and the chain that it belongs to.

    \b
    souverixctl pki root chain --out root-chain.bin
    """
    reply = session.connection.call(signing_key_pb2.GetRootChainRequest())
    rotations = reply.chain.rotations
    if out is not None:
        if not rotations:
            raise BadInput(
                "no root key chain to export: the controller has no record of a root key rotation",
                "leave trust.root_chain unset until the root key has been rotated",
            )
        _write_chain(out, reply.chain)
    trusted_root = reply.configured_public_key.hex()

    def show() -> None:
        _show_root_keys(session, root_keys(rotations) or [trusted_root], trusted_root)
        if out is not None:
            session.output.note(f"chain written to {out}")

    present(session, reply, show)


@group.command("verify", short_help="Verify a root key chain file. Works offline.")
@_chain_argument
@option(
    "--root-key KEY", "A root public key (64 hexadecimal digits) that the chain must contain.", type=parse_public_key
)
def verify(session: Session, file: Path, root_key: bytes | None) -> None:
    """Verify the order of a root key chain and both signatures on each rotation, and list its keys.

    \b
    souverixctl pki root verify root-chain.bin --root-key "$(cat root.pub)"
    """
    try:
        root_chain = read_chain(read_bounded(file, MAX_CHAIN_BYTES))
    except InvalidRootFile as error:
        raise IntegrityError(
            f"{file}: {error}", "download the chain again: souverixctl pki root chain --out FILE"
        ) from error
    roots = root_keys(root_chain.rotations)
    trusted_root = root_key.hex() if root_key else ""
    if trusted_root and trusted_root not in roots:
        raise IntegrityError(
            f"{file}: the chain does not contain root {trusted_root}",
            "the chain is too old, or belongs to another federation",
        )
    present(session, root_chain, lambda: _show_root_keys(session, roots, trusted_root))


def _show_root_keys(session: Session, roots: Sequence[str], trusted_root: str) -> None:
    rows = []
    for index, root in enumerate(roots):
        notes = {
            "signed the bootstrap record": index == 0,
            "current": root == roots[-1],
            "trusted": root == trusted_root,
        }
        rows.append([str(index), root, ", ".join(note for note, applies in notes.items() if applies)])
    session.output.table(("ROOT", "PUBLIC KEY", ""), rows, "no roots: the chain is empty")


def _parse_file[T](path: Path, max_bytes: int, parse: Callable[[bytes], T]) -> T:
    """Reads and parses a file of at most `max_bytes` bytes. Raises `BadInput`."""
    try:
        return parse(read_bounded(path, max_bytes))
    except InvalidRootFile as error:
        raise BadInput(f"{path}: {error}") from error


def _load_root_key(path: str) -> Ed25519PrivateKey:
    pem = read_key_argument(path)
    if is_uri(pem):
        return as_signing_key(open_key(pem, ask_pin))
    passphrase = ask_passphrase(f"Passphrase for {path}") if is_encrypted(pem) else None
    try:
        return read_signing_key(pem, passphrase)
    except KeyUnreadable as error:
        raise BadInput(f"{path}: {error}", "check the passphrase and the file") from error


def _write_chain(path: Path, chain: signing_key_pb2.RootChain) -> None:
    write_file(path, chain.SerializeToString(), private=False, replace=False)
