"""The root of signatures: rotates the root key, and shows, publishes and verifies the chain of root keys.

Private keys are read on this machine and are never sent. The root's controller decides whether it accepts a new root.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.cli import options
from souverix.cli.commands.federation.bundle import parse_public_key
from souverix.cli.commands.trust.authority_files import ask_passphrase
from souverix.cli.errors import NotIntact
from souverix.cli.requests import send
from souverix.cli.results import present, present_write
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.formats.bundle.root_chain import (
    MAX_CHAIN_BYTES,
    MAX_GENESIS_BYTES,
    RootFileRefused,
    extend_chain,
    read_chain,
    read_genesis,
    root_keys,
)
from souverix.formatting import counted
from souverix.pkcs11.keys import (
    as_signing_key,
    open_key,
    stored_key,
)
from souverix.pkcs11.options import ask_pin
from souverix.pkcs11.uri import is_uri
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import KeyUnreadable
from souverix.trust.files import write_file
from souverix.trust.keys import is_encrypted, read_signing_key
from souverix.v1 import signing_key_pb2

T = TypeVar("T")

group = Verbs(
    "root",
    help="Rotate the root of signatures, and distribute the chain of roots.\n\n"
    "Every configuration contains the public key of a root. The first root signed the federation's bootstrap"
    " record (genesis). Each later root is signed by the one before it. A controller that is configured with any"
    " root of the chain trusts the same federation.\n\n"
    "\b\n"
    "On a machine without a network, with both keys:\n"
    "  souverix-controller keygen --out root-2.pem\n"
    "  souverixctl pki root rotate --genesis genesis.bin --old-key root.pem --new-key root-2.pem --out"
    " root-chain.bin\n"
    "At the root's controller, as fleet-admin:\n"
    "  souverixctl pki root publish root-chain.bin\n"
    "Then, on each controller: trust.root_public_key = the new key, trust.root_chain = the file; restart.",
)

_chain = click.argument("file", metavar="FILE", type=options.FILE)
_file = partial(option, type=options.FILE)


@group.command("rotate", short_help="Sign that a new root key follows the old one. Works offline.")
@_file(
    "--genesis FILE",
    "The federation's bootstrap record, written by `souverix-controller genesis`.",
    required=True,
)
@option("--old-key FILE", "Private key of the present root, or its pkcs11: URI.", required=True)
@option("--new-key FILE", "Private key of the new root, or its pkcs11: URI.", required=True)
@_file("--chain FILE", "The present chain of roots. Default: none, for the first rotation.")
@_file("--out FILE", "File for the new chain. An existing file is not overwritten.", required=True)
def rotate(
    session: Session, genesis: Path, old_key: str, new_key: str, chain: Path | None, out: Path
) -> None:
    """Add a new root to the chain of roots, signed by the old and the new key, and print the new root's public key.

    Do this on a machine without a network. The file that it writes is public. It has no effect until you publish it.

    \b
    souverixctl pki root rotate --genesis genesis.bin --old-key root.pem --new-key root-2.pem --out root-chain.bin
    """
    bootstrap_record = _read(genesis, MAX_GENESIS_BYTES, read_genesis)
    before: Sequence[signing_key_pb2.RootSuccession] = ()
    if chain is not None:
        before = _read(chain, MAX_CHAIN_BYTES, read_chain).successions
    try:
        extended = extend_chain(
            before, bootstrap_record, _private_key(old_key), _private_key(new_key)
        )
    except RootFileRefused as error:
        raise BadInput(
            str(error),
            "give the key of the last root, and the chain and the bootstrap record of the same"
            " federation",
        ) from error
    _write_chain(out, extended)
    current = root_keys(extended.successions)[-1]
    done = f"root {len(extended.successions)} added; the chain is in {out}"
    if session.output.is_table:
        session.output.line(current)
        session.output.note(
            f"{done}. Publish it, then put the new key and the chain into every configuration"
        )
    else:
        session.output.document({"rootPublicKey": current, "chain": str(out)})


@group.command("publish", short_help="Publish a chain of roots to the federation.")
@_chain
@options.write_options
def publish(session: Session, file: Path, **given: Any) -> None:
    """Publish the new roots of a chain. They are then sent to every controller.

    Ask the root's controller itself. Publishing cannot be undone.

    \b
    souverixctl pki root publish root-chain.bin --dry-run
    """
    chain = _read(file, MAX_CHAIN_BYTES, read_chain)
    reply = send(session, signing_key_pb2.PublishRootChainRequest(chain=chain), given)
    present_write(session, reply, f"{counted(reply.published_count, 'new root')} published")


@group.command("chain", short_help="Show the chain of roots that the controller knows.")
@_file("--out FILE", "Write the chain to FILE, for trust.root_chain in configurations.")
def chain(session: Session, out: Path | None) -> None:
    """Show the root that the controller is configured with, and the chain of roots to which it belongs.

    \b
    souverixctl pki root chain --out root-chain.bin
    """
    reply = session.connection.call(signing_key_pb2.GetRootChainRequest())
    successions = reply.chain.successions
    if out is not None:
        if not successions:
            raise BadInput(
                "the controller knows of no rotation of the root",
                "configurations need no chain yet",
            )
        _write_chain(out, reply.chain)
    trusted_root = reply.configured_public_key.hex()

    def show() -> None:
        _show(session, root_keys(successions) or [trusted_root], trusted_root)
        if out is not None:
            session.output.note(f"the chain is in {out}")

    present(session, reply, show)


@group.command("verify", short_help="Verify a file with a chain of roots. Works offline.")
@_chain
@option(
    "--root-key KEY",
    "Public key of a root, 64 hexadecimal digits. The chain must contain it.",
    type=parse_public_key,
)
def verify(session: Session, file: Path, root_key: bytes | None) -> None:
    """Verify the order of a chain of roots and both signatures of each change, and show the roots.

    \b
    souverixctl pki root verify root-chain.bin --root-key "$(cat root.pub)"
    """
    try:
        root_chain = read_chain(read_bounded(file, MAX_CHAIN_BYTES))
    except RootFileRefused as error:
        raise NotIntact(
            f"{file}: {error}", "get the file again: souverixctl pki root chain --out FILE"
        ) from error
    roots = root_keys(root_chain.successions)
    trusted_root = root_key.hex() if root_key else ""
    if trusted_root and trusted_root not in roots:
        raise NotIntact(
            f"{file}: the chain does not contain root {trusted_root}",
            "the chain is too old, or belongs to another federation",
        )
    present(session, root_chain, lambda: _show(session, roots, trusted_root))


def _show(session: Session, roots: Sequence[str], trusted_root: str) -> None:
    rows = []
    for index, root in enumerate(roots):
        notes = {
            "signed the bootstrap record": index == 0,
            "current": root == roots[-1],
            "trusted": root == trusted_root,
        }
        rows.append([str(index), root, ", ".join(note for note, holds in notes.items() if holds)])
    session.output.table(("ROOT", "PUBLIC KEY", ""), rows, "no roots: the chain is empty")


def _read(path: Path, max_bytes: int, read: Callable[[bytes], T]) -> T:
    """Reads and parses a file of at most `max_bytes` bytes. Raises `BadInput`."""
    try:
        return read(read_bounded(path, max_bytes))
    except RootFileRefused as error:
        raise BadInput(f"{path}: {error}") from error


def _private_key(path: str) -> Ed25519PrivateKey:
    pem = stored_key(path)
    if is_uri(pem):
        return as_signing_key(open_key(pem, ask_pin))
    passphrase = ask_passphrase(f"Passphrase of {path}") if is_encrypted(pem) else None
    try:
        return read_signing_key(pem, passphrase)
    except KeyUnreadable as error:
        raise BadInput(f"{path}: {error}", "check the passphrase and the file") from error


def _write_chain(path: Path, chain: signing_key_pb2.RootChain) -> None:
    write_file(path, chain.SerializeToString(), private=False, replace=False)
