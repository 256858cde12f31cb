"""Bundle files without a controller: inspect, verify, and create an encryption key.

Only a controller can check whether a bundle fits its log.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click
from rich.filesize import decimal

from souverix.cli.commands.federation.bundle import FILES, format_image, group, read_public_key
from souverix.cli.errors import NotIntact
from souverix.cli.options import FILE
from souverix.cli.output.times import format_time
from souverix.cli.session import Session
from souverix.client.errors import BadInput
from souverix.formats.bundle.encryption import recipient_key_id
from souverix.formats.bundle.errors import BundleRefused
from souverix.formats.bundle.reader import BundleReader, open_with_key
from souverix.formats.bundle.root_chain import root_keys
from souverix.formatting import counted
from souverix.internal.v1 import bundle_pb2
from souverix.settings.options import option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.files import write_file
from souverix.trust.keys import (
    MAX_KEY_BYTES,
    EncryptionKey,
    read_encryption_key,
    to_pem,
)
from souverix.v1 import signing_key_pb2


class _AnyKey:
    """Accepts all signatures, to read a manifest without verification."""

    def verify_signature(
        self, controller: str, key_id: str, message: bytes, signature: bytes
    ) -> bool:
        """Returns True."""
        return True


@group.command("inspect", short_help="Show what bundles say about themselves. Works offline.")
@FILES
@option(
    "--root-chain FILE",
    "Write the chain of roots in the bundle to FILE, for trust.root_chain in configurations.",
    "chain_file",
    type=FILE,
)
def inspect(session: Session, files: Sequence[Path], chain_file: Path | None) -> None:
    """Show what bundles say about themselves, without verification: the creator of a file can write anything.

    Only the signatures in the chain of roots are checked. To find out whether it belongs to this federation, use
    `pki root verify --root-key`.

    \b
    souverixctl bundle inspect stick/region-b-control-to-edge-zone-b1-control-812.svxb
    """
    if chain_file is not None and len(files) != 1:
        raise BadInput("--root-chain works with a single bundle only", "give one FILE")
    for path in files:
        with path.open("rb") as file:
            try:
                manifest = BundleReader(file, _AnyKey()).manifest
            except BundleRefused as error:
                raise not_intact(path, error) from error
        if session.output.is_table:
            _show_manifest(session, path, manifest)
        else:
            session.output.stream_message(manifest)
        if chain_file is not None:
            if not manifest.root_chain:
                raise BadInput(
                    f"{path} contains no chain of roots", "configurations need no chain yet"
                )
            chain = signing_key_pb2.RootChain(successions=manifest.root_chain)
            write_file(chain_file, chain.SerializeToString(), private=False, replace=False)


def not_intact(path: Path, error: BundleRefused) -> NotIntact:
    """Converts the refusal of a file into the error that ends the run."""
    return NotIntact(
        f"{path}: {error.reason.value}: {error}",
        "copy the file again from its source, or export again",
    )


def _show_manifest(session: Session, path: Path, manifest: bundle_pb2.Manifest) -> None:
    events = sum(segment.events for segment in manifest.segments)
    session.output.line(f"{path}: not verified")
    session.output.line(
        f"  from {manifest.exporter} ({manifest.exporter_domain}) for {manifest.audience}"
        f" ({manifest.audience_domain})"
    )
    session.output.line(
        f"  set {manifest.set_id}, volume {manifest.volume} of {manifest.volumes}, counter {manifest.counter}"
    )
    created, until = format_time(manifest.create_time), format_time(manifest.expire_time)
    session.output.line(f"  created {created}, can be imported until {until}")
    encrypted = (
        f"encrypted to key {manifest.encryption.recipient_key_id}"
        if manifest.HasField("encryption")
        else "not encrypted"
    )
    session.output.line(
        f"  {counted(events, 'event')} of {counted(len(manifest.ranges), 'stream')}"
        f" in {counted(len(manifest.segments), 'segment')}, {encrypted}"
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
        session.output.line(f"  {format_chain(manifest)}")


def format_chain(manifest: bundle_pb2.Manifest) -> str:
    """Describes the chain of roots in a manifest."""
    first, *later = root_keys(manifest.root_chain)
    return f"roots: {first} signed the bootstrap record, followed by {', '.join(later)}"


@group.command("verify", short_help="Verify bundles offline, with the exporter's key.")
@FILES
@option(
    "--exporter-key KEY",
    "Public signing key of the exporter, 64 hexadecimal digits. A key from before a rotation also works.",
    type=read_public_key,
    required=True,
)
@option(
    "--key-file FILE",
    "Private key of the recipient, if the bundle is encrypted.",
    type=FILE,
)
def verify(
    session: Session, files: Sequence[Path], exporter_key: bytes, key_file: Path | None
) -> None:
    """Verify whole bundles: signature, hashes, declared ranges, the hash chains in the file, and the chain of roots.

    Only a controller can check whether a bundle fits its log, or its key is revoked: `bundle import --dry-run`.

    \b
    souverixctl bundle verify stick/region-b-control-to-edge-zone-b1-control-812.svxb --exporter-key 9f…
    """
    private = read_encryption_key(read_bounded(key_file, MAX_KEY_BYTES)) if key_file else None
    for path in files:
        events = 0
        with path.open("rb") as file:
            try:
                reader = open_with_key(file, exporter_key)
                for content in reader.contents(private):
                    events += sum(len(run.events) for run in content.runs)
            except BundleRefused as error:
                raise not_intact(path, error) from error
        session.output.line(f"{path}: valid, {counted(events, 'event')}")
        if reader.manifest.root_chain:
            session.output.line(f"  {format_chain(reader.manifest)}")


@group.command(
    "new-key", short_help="Create the key with which bundles for a controller are encrypted."
)
@click.argument("file", type=FILE)
def new_key(session: Session, file: Path) -> None:
    """Write a new private key to FILE, for `trust.bundle_key` of the controller, and print its public key.

    To encrypt bundles for this controller, export them with --encrypt-to and the public key.

    \b
    souverixctl bundle new-key /etc/souverix/bundle.pem
    """
    key = EncryptionKey.generate()
    write_file(file, to_pem(key), private=True, replace=False)
    public = key.public_key().public_bytes_raw()
    session.output.line(public.hex())
    session.output.note(f"key {recipient_key_id(public)}; the private key is in {file}")
