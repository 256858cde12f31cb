"""Commands that sign release statements and updates to the pinned release signers. Nodes verify both kinds of document
themselves.

Private keys never leave the local machine, and none of the signed content comes from a controller.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.supply.artifacts import POLICIES
from souverix.cli.commands.supply.payloads import compute_file_digest
from souverix.cli.commands.trust.ca_files import read_passphrase_file
from souverix.cli.commands.trust.key_files import load_private_key
from souverix.cli.requests import retry_on_etag_mismatch, with_fingerprint
from souverix.cli.results import present_write
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.formatting import format_count
from souverix.inputs.text import decode_text
from souverix.payloads.platforms import platform_list
from souverix.settings.options import combined, option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.digests import is_digest
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.envelopes import MAX_ENVELOPE_BYTES, Envelope, is_envelope_signed_by, read_envelope
from souverix.trust.evidence.pins import ROTATION_TYPE, read_pins, read_rotation
from souverix.trust.evidence.release_statements import MAX_COUNTER, ReleaseStatement, sign_envelope, sign_release
from souverix.trust.files import write_file
from souverix.v1 import artifact_pb2

_file_option = partial(option, type=options.FILE)
_COUNTER = click.IntRange(1, MAX_COUNTER)
_key_options = combined(
    option("--signing-key FILE", "Private key, as an OpenSSL PEM file or a pkcs11: URI.", "key_file", required=True),
    option(
        "--passphrase-file FILE",
        "File containing the key's passphrase. Prompts if omitted.",
        "passphrase",
        type=read_passphrase_file,
    ),
)


@verbs.create.command(
    "statement",
    help="Sign a release statement that binds a payload to a component version. Works offline.\n\n"
    "Nodes that have pinned the signing key verify the statement and reject downgrades to a lower "
    "counter. Attach the statement to the release with `create artifact --envelope` or `create "
    "envelope`.\n\n"
    "\b\n"
    "souverixctl create statement --component gw --component-version 2 --counter 7 --payload gw.deb"
    " --signing-key release.pem --out gw-2.json",
)
@option("--component NAME", "Component name, as used in the node configuration.", required=True)
@option("--component-version VERSION", "Component version.", "version", required=True)
@option(
    "--counter N",
    "Anti-rollback counter. Must increase with each release of the component.",
    type=_COUNTER,
    required=True,
)
@option("--payload FILE", "The release's payload file.")
@option(
    "--platform ARCH[/MODEL]=FILE",
    "Payload file for one platform, instead of --payload. Repeatable.",
    "platforms",
    multiple=True,
)
@option("--digest DIGEST", "Release digest, such as an image digest, instead of --payload.")
@option(
    "--rollback-from N",
    "Allow a node to roll back to this release if its highest anti-rollback counter is at most N.",
    type=_COUNTER,
)
@_key_options
@_file_option("--out FILE", "Output file for the statement. An existing file is not overwritten.", required=True)
def create_statement(
    session: Session,
    component: str,
    version: str,
    counter: int,
    rollback_from: int | None,
    key_file: str,
    passphrase: bytes | None,
    out: Path,
    **content: Any,
) -> None:
    """Signs a release statement and writes it to `out`. Raises `BadInput`, `FilesUnusable` or `OSError`."""
    if rollback_from is not None and rollback_from <= counter:
        raise BadInput(
            f"--rollback-from {rollback_from} must be greater than --counter {counter}",
            "use the counter of the release that nodes will roll back from",
        )
    digest = _compute_release_digest(**content)
    release = ReleaseStatement(component=component, version=version, counter=counter, rollback_from=rollback_from or 0)
    document = sign_release(release, digest, load_private_key(key_file, passphrase))
    write_file(out, document, private=False, replace=False)
    session.output.note(
        f"signed {component} {version} (counter {counter}, digest {digest}); statement written to {out}"
    )


def _compute_release_digest(payload: str | None, platforms: Sequence[str], digest: str | None) -> str:
    """Computes the release digest from --payload, --platform or --digest. Raises `BadInput` or `OSError`."""
    if sum(map(bool, (payload, platforms, digest))) != 1:
        raise BadInput("exactly one of --payload, --platform and --digest is required")
    if payload:
        return compute_file_digest(payload)
    if digest:
        if not is_digest(digest):
            raise BadInput(f"invalid digest {digest!r}", "use sha256: followed by 64 hexadecimal digits")
        return digest
    files = [value.partition("=")[::2] for value in platforms]
    if not all(platform and file for platform, file in files):
        raise BadInput("invalid --platform: expected ARCH[/MODEL]=FILE", "use a value such as arm64=gw-arm64.tar")
    platform_index = platform_list((platform, compute_file_digest(file)) for platform, file in files)
    return sha256_digest(platform_index.encode())


group = Verbs(
    "pins",
    help="Update the release signers that nodes have pinned.\n\n"
    "A node accepts a new generation of pins once enough signers from the current generation have signed it.\n\n"
    "\b\n"
    "Each signer, on an offline machine:\n"
    "  souverixctl pki pins sign pins-2.toml --previous pins-1.toml --signing-key alice.pem --out pins-2.json\n"
    "Then, as an administrator:\n"
    "  souverixctl pki pins publish pins-2.json --domain global",
)


@group.command("sign", short_help="Sign the next generation of pins. Works offline.")
@click.argument("file", metavar="FILE", type=options.FILE)
@_file_option("--previous FILE", "Signer pins file from the previous generation.", required=True)
@_key_options
@_file_option(
    "--out FILE",
    "Output file for the signed pin update. If the file exists, your signature is added to it.",
    required=True,
)
def sign_pins(session: Session, file: Path, previous: Path, key_file: str, passphrase: bytes | None, out: Path) -> None:
    """Sign the pins in FILE as the successor to --previous, and report how many more signatures are required.

    \b
    souverixctl pki pins sign pins-2.toml --previous pins-1.toml --signing-key alice.pem --out pins-2.json
    """
    # Sign the text without a byte order mark, which agents of release 0.1.0 reject.
    text, new_pins = _parse_file(file, lambda data: (decode_text(data).encode(), read_pins(data)))
    old_pins = _parse_file(previous, read_pins)
    if not old_pins.precedes(new_pins):
        raise BadInput(
            f"{file} is not a valid successor to {previous}",
            f'set name = "{old_pins.name}" and generation = {old_pins.generation + 1} in {file}',
        )
    key = load_private_key(key_file, passphrase)
    if not any(signer.signs_pins and signer.key == key.public_key() for signer in old_pins.signers.values()):
        raise BadInput(f"{key_file} is not the key of a signer with signs_pins in {previous}")
    envelope = Envelope(ROTATION_TYPE, text, ())
    if out.exists():
        envelope, _ = _parse_file(out, read_rotation)
        if envelope.payload != text:
            raise BadInput(
                f"{out} already contains pins that differ from {file}",
                "check with the other signers that you are all signing the same file",
            )
    other_signatures = [
        signature
        for signature in envelope.signatures[: old_pins.threshold - 1]
        if not is_envelope_signed_by(replace(envelope, signatures=(signature,)), key.public_key())
    ]
    document = sign_envelope(ROTATION_TYPE, text, key, other_signatures)
    signers = old_pins.find_valid_signers(read_envelope(document))
    if len(signers) > len(old_pins.find_valid_signers(envelope)):
        write_file(out, document, private=False)
    else:
        signers = old_pins.find_valid_signers(envelope)
    missing_count = old_pins.threshold - len(signers)
    state = f"{format_count(missing_count, 'more signature')} required" if missing_count > 0 else "ready to publish"
    session.output.note(f"{out} is signed by {', '.join(signers)}: {state}")


@group.command("publish", short_help="Publish a signed generation of pins to a domain's nodes.")
@click.argument("file", metavar="FILE", type=options.FILE)
@option("--domain DOMAIN", "Publish to the nodes in this domain and its subdomains.", required=True)
@options.write_options
def publish_pins(session: Session, file: Path, domain: str, **option_values: Any) -> None:
    """Add a pin rotation to a domain's supply policy. Each node accepts it only if its current pins authorize it.

    \b
    souverixctl pki pins publish pins-2.json --domain global
    """
    document, (_, pins) = _parse_file(file, lambda data: (data, read_rotation(data)))
    name = options.full_name(POLICIES.names, domain, POLICIES.list_command)
    option_values = with_fingerprint(option_values, name, document)

    def add_rotation() -> Any:
        _, policy = POLICIES.fetch(session, name)
        updated_policy = artifact_pb2.SupplyPolicy(name=name, etag=policy.etag)
        updated_policy.spec.pin_rotations.extend(dict.fromkeys([*policy.spec.pin_rotations, document]))
        return POLICIES.update(session, updated_policy, ["spec.pin_rotations"], option_values)

    outcome = f"generation {pins.generation} of pin set {pins.name} published in {domain}"
    present_write(session, retry_on_etag_mismatch(add_rotation), outcome)


def _parse_file[T](path: Path, parse: Callable[[bytes], T]) -> T:
    """Reads and parses a file. Raises `BadInput` or `FilesUnusable`."""
    data = read_bounded(path, MAX_ENVELOPE_BYTES)
    try:
        return parse(data)
    except ValueError as error:
        raise BadInput(f"{path}: {error}") from error
