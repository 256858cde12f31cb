"""The offline bundle commands: `inspect`, `verify` and `new-key`.

These cannot check whether a bundle is consistent with the recipient's event log, which requires a controller.
"""

from collections.abc import Sequence
from pathlib import Path

import click
from rich.filesize import decimal

from souverix.cli.bundles import format_image, parse_public_key
from souverix.cli.commands.federation.bundle import files_argument, group
from souverix.cli.errors import IntegrityError
from souverix.cli.options import FILE
from souverix.cli.output.times import format_time
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formats.bundle.encryption import recipient_key_id
from souverix.formats.bundle.errors import InvalidBundle
from souverix.formats.bundle.reader import BundleReader, open_with_key
from souverix.formats.bundle.root_chain import root_keys
from souverix.formatting import format_count
from souverix.internal.v1 import bundle_pb2
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.files import write_file
from souverix.trust.keys import MAX_KEY_BYTES, EncryptionKey, read_encryption_key, to_pem
from souverix.v1 import signing_key_pb2


class _AcceptAllVerifier:
    """A verifier that accepts every signature, for reading a manifest without verifying it."""

    def verify_signature(self, controller: str, key_id: str, message: bytes, signature: bytes) -> bool:
        """Accepts `signature` without checking it against `message` or the controller's key."""
        return True


@group.command("inspect", short_help="Show bundle metadata. Works offline.")
@files_argument
@option(
    "--root-chain FILE",
    "Write the bundle's root key chain to FILE, for use in the trust.root_chain setting.",
    "chain_file",
    type=FILE,
)
def inspect(session: Session, files: Sequence[Path], chain_file: Path | None) -> None:
    """Show bundle metadata. The metadata is not verified and could be forged.

    Only the signatures within the root key chain are checked. To confirm that the chain belongs to your federation, use
    `pki root verify --root-key`.

    \b
    souverixctl bundle inspect stick/region-b-control-to-edge-zone-b1-control-812.svxb
    """
    if chain_file is not None and len(files) != 1:
        raise BadInput("--root-chain requires exactly one bundle file")
    for path in files:
        with path.open("rb") as file:
            try:
                manifest = BundleReader(file, _AcceptAllVerifier()).manifest
            except InvalidBundle as error:
                raise to_integrity_error(path, error) from error
        if session.output.is_table:
            _show_manifest(session, path, manifest)
        else:
            session.output.stream_message(manifest)
        if chain_file is not None:
            if not manifest.root_chain:
                raise BadInput(
                    f"{path} contains no root key chain",
                    "leave trust.root_chain unset until the root key has been rotated",
                )
            chain = signing_key_pb2.RootChain(rotations=manifest.root_chain)
            write_file(chain_file, chain.SerializeToString(), private=False, replace=False)


def to_integrity_error(path: Path, error: InvalidBundle) -> IntegrityError:
    """Converts a bundle validation error into an `IntegrityError`."""
    return IntegrityError(
        f"{path}: {error.reason.value}: {error}", "copy the file again from its source, or export again"
    )


def _show_manifest(session: Session, path: Path, manifest: bundle_pb2.Manifest) -> None:
    event_count = sum(segment.events for segment in manifest.segments)
    session.output.line(f"{path}: not verified")
    session.output.line(
        f"  from {manifest.exporter} ({manifest.exporter_domain}) for {manifest.audience} ({manifest.audience_domain})"
    )
    session.output.line(
        f"  set {manifest.set_id}, volume {manifest.volume} of {manifest.volumes}, counter {manifest.counter}"
    )
    creation_time, expiry = format_time(manifest.create_time), format_time(manifest.expire_time)
    session.output.line(f"  created {creation_time}, can be imported until {expiry}")
    encryption_status = (
        f"encrypted to key {manifest.encryption.recipient_key_id}"
        if manifest.HasField("encryption")
        else "not encrypted"
    )
    session.output.line(
        f"  {format_count(event_count, 'event')} of {format_count(len(manifest.ranges), 'stream')}"
        f" in {format_count(len(manifest.segments), 'segment')}, {encryption_status}"
    )
    for part in manifest.payloads:
        size = decimal(part.size_bytes)
        if part.length < part.size_bytes:
            size = f"{decimal(part.length)} of {size}, from byte {part.offset}"
        session.output.line(f"  payload {part.digest}, {size}")
    sizes = {part.digest: part.length for part in manifest.payloads}
    for image in manifest.images:
        if not sizes.keys().isdisjoint(image.payloads):
            session.output.line(f"  {format_image(image, sizes)}")
    if manifest.root_chain:
        session.output.line(f"  {format_root_chain(manifest)}")


def format_root_chain(manifest: bundle_pb2.Manifest) -> str:
    """Formats a manifest's root key chain."""
    initial_key, *successor_keys = root_keys(manifest.root_chain)
    return f"root keys: {initial_key} (signed the bootstrap record), succeeded by {', '.join(successor_keys)}"


@group.command("verify", short_help="Verify bundles offline using the exporter's key.")
@files_argument
@option(
    "--exporter-key KEY",
    "The exporter's public signing key (64 hexadecimal digits). After a change, the granting key also works.",
    type=parse_public_key,
    required=True,
)
@option("--key-file FILE", "The recipient's private key, for encrypted bundles.", type=FILE)
def verify(session: Session, files: Sequence[Path], exporter_key: bytes, key_file: Path | None) -> None:
    """Verify each bundle's signature, hashes, declared event ranges, hash chains and root key chain.

    Only a controller can check that a bundle is consistent with its event log and that the signing key has not been
    revoked. Use `bundle import --dry-run` for those checks.

    \b
    souverixctl bundle verify stick/region-b-control-to-edge-zone-b1-control-812.svxb --exporter-key 9f…
    """
    private_key = read_encryption_key(read_bounded(key_file, MAX_KEY_BYTES)) if key_file else None
    for path in files:
        event_count = 0
        with path.open("rb") as file:
            try:
                reader = open_with_key(file, exporter_key)
                for content in reader.contents(private_key):
                    event_count += sum(len(batch.events) for batch in content.batches)
            except InvalidBundle as error:
                raise to_integrity_error(path, error) from error
        session.output.line(f"{path}: valid, {format_count(event_count, 'event')}")
        if reader.manifest.root_chain:
            session.output.line(f"  {format_root_chain(reader.manifest)}")


@group.command("new-key", short_help="Generate a bundle encryption key for a controller.")
@click.argument("file", type=FILE)
def new_key(session: Session, file: Path) -> None:
    """Generate a bundle encryption key for a controller.

    Writes the private key to FILE, for use in the controller's `trust.bundle_key` setting, and prints the public key.
    To encrypt bundles for this controller, pass the public key to `bundle export --encrypt-to`.

    \b
    souverixctl bundle new-key /etc/souverix/bundle.pem
    """
    key = EncryptionKey.generate()
    write_file(file, to_pem(key), private=True, replace=False)
    public_key = key.public_key().public_bytes_raw()
    session.output.line(public_key.hex())
    session.output.note(f"key {recipient_key_id(public_key)}; private key written to {file}")
