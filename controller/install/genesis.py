"""`souverix-controller genesis`, which runs on the machine that has the offline root key."""

from pathlib import Path
from typing import BinaryIO

import click

from controller.pki.signing import Ed25519Signer, check_public_key
from controller.replica.genesis import create_genesis, create_later_genesis
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField
from federation.rules.root_key_rotation import InvalidRootChain, RootChain
from souverix.files import write_durably
from souverix.formats.bundle.root_chain import (
    MAX_CHAIN_BYTES,
    MAX_GENESIS_BYTES,
    InvalidRootFile,
    read_chain,
    read_genesis,
)
from souverix.inputs.secrets import read_passphrase
from souverix.internal.v1.records_pb2 import Genesis
from souverix.pkcs11.keys import as_signing_key, open_key, read_key_argument
from souverix.pkcs11.options import ask_pin
from souverix.pkcs11.uri import is_uri
from souverix.settings.commands import StrictCommand
from souverix.trust.bounded_files import read_bounded
from souverix.trust.errors import TrustError
from souverix.trust.keys import Ed25519Verifier, is_encrypted, read_signing_key

_PATH = click.Path(path_type=Path)


@click.command(
    "genesis", cls=StrictCommand, short_help="Grant the root controller's signing key with the offline root key."
)
@click.option("--root-key", metavar="PATH", required=True, help="PEM file or PKCS#11 URI of the federation's root key.")
@click.option(
    "--passphrase-file",
    metavar="FILE",
    type=click.File("rb"),
    help="File containing the root key's passphrase. Default: prompt for it.",
)
@click.option("--key", type=_PATH, help="PEM file containing the root controller's first signing key.")
@click.option("--controller", help="ID of the root controller. Required with --key.")
@click.option("--domain", default="global", show_default=True, help="ID of the root domain.")
@click.option(
    "--grant",
    metavar="KEY",
    type=bytes.fromhex,
    help="The next public key, as printed by `souverixctl federation change-key`.",
)
@click.option("--previous", type=_PATH, help="The latest genesis record. Required with --grant.")
@click.option("--chain", type=_PATH, help="The root key chain, if the root key has been rotated.")
@click.option("--out", type=_PATH, required=True, help="File to write. Only --previous can be overwritten.")
def genesis_command(
    root_key: str,
    passphrase_file: BinaryIO | None,
    key: Path | None,
    controller: str | None,
    domain: str,
    grant: bytes | None,
    previous: Path | None,
    chain: Path | None,
    out: Path,
) -> None:
    """Grant the root controller's signing key with the offline root key.

    Writes a genesis record. Use --key to create a federation and print its trust.root_public_key, or --grant
    for a planned key change.
    """
    try:
        passphrase = read_passphrase(passphrase_file) if passphrase_file else None
        root = load_root_key(root_key, passphrase)
        if key and controller and not (grant or previous):
            genesis = create_genesis(root, Ed25519Signer.load(key), controller, domain)
        elif grant and previous and not key:
            genesis = _grant_next_key(root, grant, previous, chain)
        else:
            raise click.UsageError("specify either --key and --controller, or --grant and --previous")
        write_durably(out, genesis.SerializeToString(), replace=out == previous)
    except (OSError, TrustError, InvalidField, InvalidRootChain, InvalidRootFile) as error:
        raise click.ClickException(f"{error}; nothing was changed") from error
    if grant:
        click.echo(
            f"wrote {out}; to publish it, run: souverixctl federation change-key "
            f"{genesis.key.controller} --grant {grant.hex()} --genesis {out}"
        )
    else:
        click.echo(root.public_key.hex())


def load_root_key(argument: str, passphrase: bytes | None = None) -> Ed25519Signer:
    """Loads the root key from a file or URI, and prompts for a passphrase if needed. Raises `OSError`, `TrustError`."""
    if is_uri(data := read_key_argument(argument)):
        return Ed25519Signer(as_signing_key(open_key(data, ask_pin)))
    if not is_encrypted(data):
        return Ed25519Signer.load(Path(argument))
    passphrase = passphrase or ask_pin(f"Passphrase of {argument}")
    return Ed25519Signer(read_signing_key(data, passphrase))


def _grant_next_key(root: Ed25519Signer, public_key: bytes, previous_file: Path, chain_file: Path | None) -> Genesis:
    check_public_key("--grant", public_key)
    previous = read_genesis(read_bounded(previous_file, MAX_GENESIS_BYTES))
    rotations = previous.rotations
    if chain_file is not None:
        rotations = read_chain(read_bounded(chain_file, MAX_CHAIN_BYTES)).rotations
    roots = RootChain(Ed25519Verifier(), root.public_key, rotations)
    if roots.current != root.public_key or not roots.is_genesis_valid(previous):
        raise InvalidRootFile(
            f"--root-key is not the current root key of {previous_file}; after a rotation, pass --chain"
        )
    return create_later_genesis(root, public_key, [previous], wall_clock_ms(), rotations, revokes_former_keys=False)
