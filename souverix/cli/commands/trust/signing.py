"""Signs what nodes verify by themselves: statements about releases, and successions of their pins.

Private keys are read on this machine and are never sent. Nothing that is signed comes from a controller.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click

from souverix.cli import options, verbs
from souverix.cli.commands.supply.artifacts import POLICIES
from souverix.cli.commands.supply.payloads import compute_file_digest
from souverix.cli.commands.trust.authority_files import passphrase_in
from souverix.cli.commands.trust.key_files import private_key
from souverix.cli.requests import repeat_if_changed
from souverix.cli.results import present_write
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.formatting import counted
from souverix.payloads.files import is_digest
from souverix.payloads.platforms import platform_list
from souverix.settings.options import combined, option
from souverix.trust.bounded_files import read_bounded
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.envelopes import MAX_ENVELOPE_BYTES, Envelope, read_envelope, signed_by
from souverix.trust.evidence.pins import SUCCESSION_TYPE, read_pins, read_succession
from souverix.trust.evidence.release_statements import (
    MAX_COUNTER,
    ReleaseStatement,
    sign_envelope,
    sign_release,
)
from souverix.trust.files import write_file
from souverix.v1 import artifact_pb2

T = TypeVar("T")

_file = partial(option, type=options.FILE)
_COUNTER = click.IntRange(1, MAX_COUNTER)
_key_options = combined(
    option(
        "--signing-key FILE",
        "The private key in PEM, as openssl writes it, or its pkcs11: URI.",
        "key_file",
        required=True,
    ),
    option(
        "--passphrase-file FILE",
        "File with the key's passphrase. Default: it is asked for.",
        "passphrase",
        type=passphrase_in,
    ),
)


@verbs.create.command(
    "statement",
    help="Sign that a content is a version of a component. Works offline.\n\n"
    "Nodes that have pinned the key verify the statement, and do not go back to a lower counter. Add it to the release"
    " with `create artifact --envelope` or `create envelope`.\n\n"
    "\b\n"
    "souverixctl create statement --component gw --component-version 2 --counter 7 --payload gw.deb"
    " --signing-key release.pem --out gw-2.json",
)
@option("--component NAME", "Name of the component, as in the settings of nodes.", required=True)
@option("--component-version VERSION", "Version of the release.", "version", required=True)
@option(
    "--counter N",
    "A number that rises with each release of the component.",
    type=_COUNTER,
    required=True,
)
@option("--payload FILE", "The content of the release.")
@option(
    "--platform ARCH[/MODEL]=FILE",
    "In its place, the content for one platform. Repeatable.",
    "platforms",
    multiple=True,
)
@option("--digest DIGEST", "In its place, the digest of the release, such as that of an image.")
@option(
    "--rollback-from N",
    "Permit nodes whose highest counter is at most N to go back to this release.",
    type=_COUNTER,
)
@_key_options
@_file("--out FILE", "File for the statement. An existing file is not overwritten.", required=True)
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
    """Raises `BadInput`, `FilesUnusable` and `OSError`."""
    if rollback_from is not None and rollback_from <= counter:
        raise BadInput(
            f"--rollback-from {rollback_from} is not above the counter {counter}",
            "give the counter of the release that nodes go back from",
        )
    digest = _release_digest(**content)
    release = ReleaseStatement(
        component=component, version=version, counter=counter, rollback_from=rollback_from or 0
    )
    document = sign_release(release, digest, private_key(key_file, passphrase))
    write_file(out, document, private=False, replace=False)
    session.output.note(
        f"{component} {version} with counter {counter} is {digest}: written to {out}"
    )


def _release_digest(payload: str | None, platforms: Sequence[str], digest: str | None) -> str:
    """Raises `BadInput` and `OSError`."""
    if sum(map(bool, (payload, platforms, digest))) != 1:
        raise BadInput(
            "the content is missing, or given twice", "give --payload, --platform or --digest"
        )
    if payload:
        return compute_file_digest(payload)
    if digest:
        if not is_digest(digest):
            raise BadInput(f"{digest!r} is no digest", "write sha256: and 64 hexadecimal digits")
        return digest
    files = [each.partition("=")[::2] for each in platforms]
    if not all(platform and file for platform, file in files):
        raise BadInput("--platform is not ARCH[/MODEL]=FILE", "write it like arm64=gw-arm64.tar")
    listed = platform_list((platform, compute_file_digest(file)) for platform, file in files)
    return sha256_digest(listed.encode())


group = Verbs(
    "pins",
    help="Change the signers that nodes have pinned.\n\n"
    "A node takes the next generation of its pins if enough signers of the present one have signed it.\n\n"
    "\b\n"
    "Each signer, on a machine without a network:\n"
    "  souverixctl pki pins sign pins-2.toml --previous pins-1.toml --signing-key alice.pem --out pins-2.json\n"
    "Then, as an administrator:\n"
    "  souverixctl pki pins publish pins-2.json --domain global",
)


@group.command("sign", short_help="Sign the next generation of pins. Works offline.")
@click.argument("file", metavar="FILE", type=options.FILE)
@_file("--previous FILE", "The generation before.", required=True)
@_key_options
@_file("--out FILE", "The succession. If it exists, the signature is added to it.", required=True)
def sign_pins(
    session: Session, file: Path, previous: Path, key_file: str, passphrase: bytes | None, out: Path
) -> None:
    """Sign the pins in FILE as the successor of others, and say how many signatures are still missing.

    \b
    souverixctl pki pins sign pins-2.toml --previous pins-1.toml --signing-key alice.pem --out pins-2.json
    """
    text, new = _read(file, lambda data: (data, read_pins(data)))
    old = _read(previous, read_pins)
    if not old.precedes(new):
        raise BadInput(
            f"{file} does not follow {previous}",
            f'it needs name = "{old.name}" and generation = {old.generation + 1}',
        )
    key = private_key(key_file, passphrase)
    if not any(each.signs_pins and each.key == key.public_key() for each in old.signers.values()):
        raise BadInput(f"{key_file} is not the key of a signer with signs_pins in {previous}")
    signed = Envelope(SUCCESSION_TYPE, text, ())
    if out.exists():
        signed, _ = _read(out, read_succession)
        if signed.payload != text:
            raise BadInput(f"{out} holds other pins than {file}", "compare them with its signers")
    others = [
        signature
        for signature in signed.signatures[: old.threshold - 1]
        if not signed_by(replace(signed, signatures=(signature,)), key.public_key())
    ]
    document = sign_envelope(SUCCESSION_TYPE, text, key, others)
    signers = old.signers_of(read_envelope(document))
    if len(signers) > len(old.signers_of(signed)):
        write_file(out, document, private=False)
    else:
        signers = old.signers_of(signed)
    missing = old.threshold - len(signers)
    state = f"it needs {counted(missing, 'more signature')}" if missing > 0 else "it is complete"
    session.output.note(f"{out} is signed by {', '.join(signers)}: {state}")


@group.command("publish", short_help="Send a signed generation of pins to the nodes of a domain.")
@click.argument("file", metavar="FILE", type=options.FILE)
@option("--domain DOMAIN", "The domain. Its nodes and all below get it.", required=True)
@options.write_options
def publish_pins(session: Session, file: Path, domain: str, **given: Any) -> None:
    """Add a succession to the supply policy of a domain. Nodes follow it if their pins allow that.

    \b
    souverixctl pki pins publish pins-2.json --domain global
    """
    document, (_, pins) = _read(file, lambda data: (data, read_succession(data)))
    name = options.full_name(POLICIES.names, domain, POLICIES.listed_by)

    def add() -> Any:
        _, policy = POLICIES.fetch(session, name)
        changed = artifact_pb2.SupplyPolicy(name=name, etag=policy.etag)
        changed.spec.pin_successions.extend(dict.fromkeys([*policy.spec.pin_successions, document]))
        return POLICIES.update(session, changed, ["spec.pin_successions"], given)

    done = f"generation {pins.generation} of the pins {pins.name} published in {domain}"
    present_write(session, repeat_if_changed(add), done)


def _read(path: Path, read: Callable[[bytes], T]) -> T:
    """Raises `BadInput` and `FilesUnusable`."""
    data = read_bounded(path, MAX_ENVELOPE_BYTES)
    try:
        return read(data)
    except ValueError as error:
        raise BadInput(f"{path}: {error}") from error
