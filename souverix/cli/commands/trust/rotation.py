"""Replaces the authority of a domain, or the root of certificates, in phases. Private keys never leave this machine."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from google.protobuf.duration_pb2 import Duration

from souverix.cli import listing, options, verbs
from souverix.cli.commands.trust.authority_files import (
    certificates_at,
    open_authority,
    passphrase_in,
)
from souverix.cli.global_options import Format
from souverix.cli.output.times import format_time, seconds_of, time_ago
from souverix.cli.renewal import follow_rotations
from souverix.cli.requests import fill, send
from souverix.cli.results import columns_of, present, present_write, show_table
from souverix.cli.session import Session, Verbs
from souverix.client import Context, Refused, WaitedTooLong
from souverix.client.contexts import ContextsFile
from souverix.client.errors import BadInput
from souverix.formatting import counted, enum_field_name
from souverix.settings.options import combined, option
from souverix.trust.authority import Authority, requested_key
from souverix.trust.certificates import fingerprint, identity_of, parse_der, to_der
from souverix.trust.errors import TrustError
from souverix.trust.files import TrustFiles, write_file
from souverix.trust.succession import sign_succession
from souverix.v1 import rotation_pb2
from souverix.v1.rotation_pb2 import Rotation

#: Seconds between two looks at a rotation.
POLL_INTERVAL_S = 0.5

#: What an operator does next, by phase.
_NEXT_STEPS = {
    rotation_pb2.ROTATION_PHASE_PREPARING: "switch",
    rotation_pb2.ROTATION_PHASE_SWITCHING: "finish",
    rotation_pb2.ROTATION_PHASE_ROLLING_BACK: "finish",
}

group = Verbs(
    "rotation",
    help="Replace the authority of a domain, or the root of certificates.\n\n"
    "`start` makes the new one known, `switch` puts it to use, and `finish` withdraws the old one. Each step waits"
    " until everybody has followed the one before. The certificates of your contexts follow with these commands.\n\n"
    "\b\n"
    "souverixctl pki rotation start edge-zone-a1\n"
    "souverixctl pki rotation switch edge-zone-a1\n"
    "souverixctl pki rotation finish edge-zone-a1\n"
    "souverixctl get rotation edge-zone-a1",
)

_domain = click.argument("domain", metavar="DOMAIN")
_wait = options.wait_timeout_option("2m")
_signer_options = combined(
    option(
        "--ca-dir DIR",
        "Directory of the authority above, if no controller has it. For the root's domain: that of the root.",
        "above",
        type=options.FILE,
    ),
    option(
        "--passphrase-file FILE",
        "File whose first line is the passphrase of its key. Default: the program asks for it, if one is needed.",
        "passphrase",
        type=passphrase_in,
    ),
)
_force = option("--force", "Go on, whoever is locked out.")
_step_options = combined(
    _domain,
    option(
        "--skip-offline",
        "Do not wait for nodes and relays that are offline. They catch up when they are back.",
    ),
    _force,
    _wait,
    options.write_options,
)


@group.command("start", short_help="Make a new authority or root known. Nobody uses it yet.")
@_domain
@_signer_options
@option(
    "--new-root DIR",
    "Replace the root by the one in this directory, as `pki init` makes it. Default: replace the domain's authority.",
    "next_root",
    type=options.FILE,
)
@option(
    "--new-root-passphrase-file FILE",
    "File whose first line is the passphrase of the new root. Default: the program asks for it.",
    "next_passphrase",
    type=passphrase_in,
)
@option(
    "--compromised-since TIME",
    "The old key was stolen, at the earliest at this time, or this DURATION ago. Its certificates are refused at once.",
    "compromise_time",
    type=time_ago,
)
@_force
@_wait
@options.write_options
def start(
    session: Session,
    above: Path | None,
    passphrase: bytes | None,
    next_root: Path | None,
    next_passphrase: bytes | None,
    wait_timeout: Duration,
    **given: Any,
) -> None:
    """Begin a rotation. The domain's controller makes a new key, and the controller above signs it.

    The root's domain has no controller above: give the directory of the root, which signs on this machine.

    \b
    souverixctl pki rotation start edge-zone-a1
    souverixctl pki rotation start global --ca-dir offline
    souverixctl pki rotation start global --ca-dir offline --new-root offline-next
    """
    domain, request = given["domain"], rotation_pb2.StartRotationRequest()
    signer = None if above is None else open_authority(above, passphrase)
    if next_root is not None:
        if signer is None:
            raise BadInput("the present root must sign its successor", "add --ca-dir DIR")
        successor = open_authority(next_root, next_passphrase)
        present_authority = parse_der(_status(session, domain).certificates[0])
        request.new_root.succession.CopyFrom(sign_succession(signer, successor.certificate))
        request.new_root.ca_certificate = to_der(
            successor.issue_successor(present_authority.public_key(), present_authority, _now())
        )
    reply = send(session, request, given)
    if signer is not None and reply.receipt.domain and not reply.rotation.state.signed:
        requested = _requested(session, domain, wait_timeout, reply.rotation.state.id)
        certificate = _signed(signer, requested)
        signing = rotation_pb2.SignRotationRequest(domain=domain, certificate=certificate)
        reply.rotation.CopyFrom(session.connection.call(signing).rotation)
    _present_step(session, reply)


@group.command("sign", short_help="Sign a new authority, where no controller can.")
@_domain
@_signer_options
@option(
    "--request-out FILE",
    "Only write the controller's certificate request, for `pki issue-ca --csr` on another machine.",
    type=options.FILE,
)
@option(
    "--certificate FILE",
    "Certificate of the new authority, or its directory, as `pki issue-ca` makes it.",
    "certificates",
    type=certificates_at,
)
@_wait
@options.write_options
def sign(
    session: Session,
    above: Path | None,
    passphrase: bytes | None,
    request_out: Path | None,
    certificates: tuple[x509.Certificate, ...] | None,
    wait_timeout: Duration,
    **given: Any,
) -> None:
    """Give the new authority of a rotation its certificate. This is needed if no controller has the authority above.

    \b
    souverixctl pki rotation sign global --ca-dir offline
    souverixctl pki rotation sign global --request-out request.csr
    souverixctl pki rotation sign global --certificate signed/ca.pem
    """
    domain = given["domain"]
    if [above, request_out, certificates].count(None) != 2:
        raise BadInput("give one of --ca-dir, --request-out and --certificate")
    if request_out is not None:
        request = _requested(session, domain, wait_timeout).request
        write_file(request_out, request, private=False, replace=False)
        session.output.note(f"the request is in {request_out}")
        return
    signing = rotation_pb2.SignRotationRequest()
    if above is not None:
        signer = open_authority(above, passphrase)
        signing.certificate = _signed(signer, _requested(session, domain, wait_timeout))
    elif certificates is not None:
        signing.certificate = to_der(certificates[0])
    _present_step(session, send(session, signing, given))


@group.command("switch", short_help="Put the new authority or root to use.")
@_step_options
def switch(session: Session, wait_timeout: Duration, **given: Any) -> None:
    """Wait until everybody knows the new authority or root, and put it to use. The old one is still accepted.

    \b
    souverixctl pki rotation switch edge-zone-a1 --wait-timeout 10m
    """
    _advance(session, rotation_pb2.ROTATION_STEP_SWITCH, wait_timeout, given)


@group.command("finish", short_help="Withdraw the authority or root that is not in use.")
@_step_options
def finish(session: Session, wait_timeout: Duration, **given: Any) -> None:
    """Wait until nobody depends on the old authority or root, and withdraw it. This cannot be undone.

    After `rollback`, it withdraws the new one.

    \b
    souverixctl pki rotation finish edge-zone-a1 --skip-offline
    """
    _advance(session, rotation_pb2.ROTATION_STEP_FINISH, wait_timeout, given)


@group.command("rollback", short_help="Go back to the old authority or root.")
@_domain
@options.write_options
def rollback(session: Session, **given: Any) -> None:
    """Go back to the old authority or root. After `switch`, everybody must change back: end with `finish`.

    \b
    souverixctl pki rotation rollback edge-zone-a1
    """
    request = rotation_pb2.AdvanceRotationRequest(step=rotation_pb2.ROTATION_STEP_ROLL_BACK)
    _present_step(session, send(session, request, given))


@verbs.get.command("rotation")
@click.argument("domain", metavar="[DOMAIN]", default="")
@listing.options(formats=[Format.CSV])
def get_rotation(session: Session, domain: str) -> None:
    """Show the authorities of a domain, its last rotation, and who has not followed that.

    \b
    souverixctl get rotation edge-zone-a1
    """
    reply = session.connection.call(rotation_pb2.GetRotationRequest(domain=domain))
    present(session, reply, lambda: _show(session, reply.rotation))


def _advance(
    session: Session, step: rotation_pb2.RotationStep, timeout: Duration, given: dict[str, Any]
) -> None:
    """Makes a step once it locks nobody out. Raises `WaitedTooLong`."""
    request = rotation_pb2.AdvanceRotationRequest(step=step)
    fill(request, given)
    refusal, contexts, note = None, _contexts(session.context), cache(session.output.note)
    for _ in _looks(timeout):
        if [each for each in contexts if follow_rotations(each, note)]:
            session.reconnect()
        if refusal is not None:
            # A refusal is audited, and a read is not.
            stragglers = _status(session, request.domain).stragglers
            if stragglers.blocking_count or (stragglers.offline_count and not request.skip_offline):
                continue
        try:
            reply = session.connection.call(request)
        except Refused as error:
            if error.reason != "ROTATION_NOT_READY":
                raise
            if refusal is None:
                session.output.note(f"waiting: {error.message}")
            refusal = error
        else:
            _present_step(session, reply)
            return
    if session.output.is_table:
        _show_stragglers(session, _status(session, request.domain))
    raise WaitedTooLong(
        f"not everybody has followed the rotation of {request.domain}; nothing was changed",
        "repeat later; --skip-offline goes on without those that are OFFLINE, and --force without all",
    )


def _contexts(own: Context) -> list[Context]:
    """Returns a context for each certificate on this machine whose server is of the same federation."""
    file, found = ContextsFile.read(), {own.tls: own}
    with suppress(TrustError):
        trust_domain = TrustFiles.in_directory(Path(own.tls)).read().identity.trust_domain
        for fields in map(file.fields_of, file.contexts):
            if fields.get("tls") and fields.get("server_name", "").endswith(f".{trust_domain}"):
                found.setdefault(
                    fields["tls"], Context(**{"retry_for_s": own.retry_for_s, **fields})
                )
    return list(found.values())


def _requested(session: Session, domain: str, timeout: Duration, rotation_id: str = "") -> Rotation:
    """Returns the status once the controller has made its key. Raises `BadInput`, `WaitedTooLong`."""
    for _ in _looks(timeout):
        status = _status(session, domain)
        if rotation_id not in ("", status.state.id):
            continue  # The start was forwarded, and its event has not arrived here yet.
        if status.request:
            return status
        if status.state.signed:
            raise BadInput(f"no new authority of {domain} waits to be signed")
    raise WaitedTooLong(
        f"the controller of {domain} has not made a key for a new authority",
        f"see `souverixctl get rotation {domain}`, and go on with `souverixctl pki rotation sign {domain}`; a"
        " controller without an authority needs --certificate",
    )


def _looks(timeout: Duration) -> Iterator[None]:
    """Yields at once, and then regularly until the time is over."""
    deadline_s = time.monotonic() + seconds_of(timeout)
    yield
    while time.monotonic() < deadline_s:
        time.sleep(POLL_INTERVAL_S)
        yield


def _status(session: Session, domain: str) -> Rotation:
    return session.connection.call(rotation_pb2.GetRotationRequest(domain=domain)).rotation


def _signed(signer: Authority, status: Rotation) -> bytes:
    like = parse_der(status.certificates[0])
    return to_der(signer.issue_successor(requested_key(status.request), like, _now()))


def _now() -> datetime:
    return datetime.now(UTC)


def _present_step(session: Session, reply: Any) -> None:
    rotation = reply.rotation
    present_write(session, reply, _summary(rotation))
    if reply.receipt.domain and (step := _NEXT_STEPS.get(rotation.state.phase)):
        session.output.note(f"next: souverixctl pki rotation {step} {rotation.domain}")


def _summary(rotation: Rotation) -> str:
    state = rotation.state
    if not state.id:
        return f"the authority of {rotation.domain} was never rotated"
    what = "the root" if state.replaces_root else f"the authority of {rotation.domain}"
    why = (
        f", stolen since {format_time(state.compromise_time)}"
        if state.HasField("compromise_time")
        else ""
    )
    return f"rotation of {what}{why}: {enum_field_name(state, 'phase')}"


def _show(session: Session, rotation: Rotation) -> None:
    session.output.line(_summary(rotation))
    withdrawn = {each.certificate: each for each in rotation.withdrawn}
    rows = []
    for der in dict.fromkeys((*rotation.certificates, *rotation.roots, *withdrawn)):
        certificate = parse_der(der)
        state = "in use" if der == rotation.certificates[0] else "accepted"
        if der in withdrawn:
            state = "stolen" if withdrawn[der].HasField("compromise_time") else "withdrawn"
        kind = "root" if identity_of(certificate).is_root else "authority"
        until = f"{certificate.not_valid_after_utc:%Y-%m-%d}"
        rows.append([kind, state, until, fingerprint(certificate)])
    session.output.table(("KIND", "STATE", "EXPIRES", "FINGERPRINT"), rows, "")
    if rotation.state.id:
        _show_stragglers(session, rotation)


def _show_stragglers(session: Session, rotation: Rotation) -> None:
    listed, count = rotation.stragglers.listed, rotation.stragglers.count
    columns = columns_of("domain", "principal", "state", "reason")
    # After the end, only controllers report. The audit log names those who were left behind.
    is_running = rotation.state.phase in _NEXT_STEPS
    empty = "everybody has followed" if is_running else "all controllers know that it has ended"
    show_table(session, columns, listed, empty)
    if count > len(listed):
        session.output.note(f"{counted(count - len(listed), 'other')} not listed")
