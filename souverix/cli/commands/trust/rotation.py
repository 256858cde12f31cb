"""`souverixctl pki rotation`, which rotates a domain CA or the root CA in phases.

Private keys are used locally and are never sent to a controller.
"""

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
from souverix.cli.commands.trust.ca_files import load_ca, load_certificates, read_passphrase_file
from souverix.cli.global_options import Format
from souverix.cli.output.times import duration_seconds, format_time, time_ago
from souverix.cli.requests import apply_options, send
from souverix.cli.results import build_field_columns, present, present_write, show_table
from souverix.cli.session import Session, Verbs
from souverix.client import ApiError, Context, WaitedTooLong
from souverix.client.client import create_renewer
from souverix.client.contexts import ContextsFile
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name, format_count
from souverix.settings.options import combined, option
from souverix.trust.ca import IssuingCa, verify_csr
from souverix.trust.certificates import certificate_identity, fingerprint, parse_der, to_der
from souverix.trust.errors import TrustError
from souverix.trust.files import TrustFiles, write_file
from souverix.trust.root_ca_rotation import sign_rotation
from souverix.v1 import rotation_pb2
from souverix.v1.rotation_pb2 import Rotation

#: The interval at which a rotation's status is polled.
POLL_INTERVAL_S = 0.5

#: The subcommand to suggest next, keyed by rotation phase.
_NEXT_STEPS = {
    rotation_pb2.ROTATION_PHASE_PREPARING: "switch",
    rotation_pb2.ROTATION_PHASE_SWITCHING: "finish",
    rotation_pb2.ROTATION_PHASE_ROLLING_BACK: "finish",
}

group = Verbs(
    "rotation",
    help="Rotate a domain CA or the root CA.\n\n"
    "`start` distributes the new CA, `switch` activates it, and `finish` withdraws the old CA. Each "
    "phase waits until all controllers and nodes have completed the previous phase. These commands "
    "also update the certificates in your current context, and in your other contexts that have a server "
    "name.\n\n"
    "\b\n"
    "souverixctl pki rotation start edge-zone-a1\n"
    "souverixctl pki rotation switch edge-zone-a1\n"
    "souverixctl pki rotation finish edge-zone-a1\n"
    "souverixctl get rotation edge-zone-a1",
)

_domain_argument = click.argument("domain", metavar="DOMAIN")
_wait_option = options.wait_timeout_option("2m")
_signer_options = combined(
    option(
        "--ca-dir DIR",
        "Directory of the parent CA, if no controller hosts it. For the root domain, this is the root CA directory.",
        "ca_dir",
        type=options.FILE,
    ),
    option(
        "--passphrase-file FILE",
        "File containing the passphrase of the key in --ca-dir. Default: prompt if the key is encrypted.",
        "passphrase",
        type=read_passphrase_file,
    ),
)
_force_option = option("--force", "Proceed even if this locks out controllers, nodes or users.")
_step_options = combined(
    _domain_argument,
    option("--skip-offline", "Do not wait for offline nodes and relays. They catch up when they reconnect."),
    _force_option,
    _wait_option,
    options.write_options,
)


@group.command("start", short_help="Distribute a new CA without activating it.")
@_domain_argument
@_signer_options
@option(
    "--new-root DIR",
    "Rotate to the root CA in this directory, as created by `pki init`. By default, the domain's CA is rotated.",
    "next_root",
    type=options.FILE,
)
@option(
    "--new-root-passphrase-file FILE",
    "File containing the new root CA's passphrase. Prompts if omitted.",
    "next_passphrase",
    type=read_passphrase_file,
)
@option(
    "--compromised-since TIME",
    "Earliest time at which the old key may have been compromised, as a timestamp or a relative "
    "duration such as 6h. The old CA's certificates are rejected immediately.",
    "compromise_time",
    type=time_ago,
)
@_force_option
@_wait_option
@options.write_options
def start(
    session: Session,
    ca_dir: Path | None,
    passphrase: bytes | None,
    next_root: Path | None,
    next_passphrase: bytes | None,
    wait_timeout: Duration,
    **option_values: Any,
) -> None:
    """Start a CA rotation. The domain's controller generates a new key, and the parent controller signs it.

    The root domain has no parent controller, so pass the root CA with --ca-dir to sign the new key locally.

    \b
    souverixctl pki rotation start edge-zone-a1
    souverixctl pki rotation start global --ca-dir offline
    souverixctl pki rotation start global --ca-dir offline --new-root offline-next
    """
    domain, request = option_values["domain"], rotation_pb2.StartRotationRequest()
    signer = None if ca_dir is None else load_ca(ca_dir, passphrase)
    if next_root is not None:
        if signer is None:
            raise BadInput("--new-root requires the current root CA, which must sign its successor", "add --ca-dir DIR")
        successor = load_ca(next_root, next_passphrase)
        current_ca = parse_der(_fetch_rotation(session, domain).certificates[0])
        request.new_root.rotation.CopyFrom(sign_rotation(signer, successor.certificate))
        request.new_root.ca_certificate = to_der(successor.issue_successor(current_ca.public_key(), current_ca, _now()))
    reply = send(session, request, option_values)
    if signer is not None and reply.receipt.domain and not reply.rotation.state.signed:
        pending_rotation = _wait_for_csr(session, domain, wait_timeout, reply.rotation.state.id)
        certificate = _sign_csr(signer, pending_rotation)
        sign_request = rotation_pb2.SignRotationRequest(domain=domain, certificate=certificate)
        reply.rotation.CopyFrom(session.connection.call(sign_request).rotation)
    _present_step(session, reply)


@group.command("sign", short_help="Sign a new CA whose parent CA is offline.")
@_domain_argument
@_signer_options
@option(
    "--request-out FILE",
    "Save the controller's CSR instead of signing it, for use with `pki issue-ca --csr` on another machine.",
    type=options.FILE,
)
@option(
    "--certificate FILE",
    "The new CA's certificate file or directory, as created by `pki issue-ca`.",
    "certificates",
    type=load_certificates,
)
@_wait_option
@options.write_options
def sign(
    session: Session,
    ca_dir: Path | None,
    passphrase: bytes | None,
    request_out: Path | None,
    certificates: tuple[x509.Certificate, ...] | None,
    wait_timeout: Duration,
    **option_values: Any,
) -> None:
    """Provide the certificate for a rotation's new CA. This is required if no controller hosts the parent CA.

    \b
    souverixctl pki rotation sign global --ca-dir offline
    souverixctl pki rotation sign global --request-out request.csr
    souverixctl pki rotation sign global --certificate signed/ca.pem
    """
    domain = option_values["domain"]
    if [ca_dir, request_out, certificates].count(None) != 2:
        raise BadInput("exactly one of --ca-dir, --request-out and --certificate is required")
    if request_out is not None:
        request = _wait_for_csr(session, domain, wait_timeout).request
        write_file(request_out, request, private=False, replace=False)
        session.output.note(f"CSR written to {request_out}")
        return
    sign_request = rotation_pb2.SignRotationRequest()
    if ca_dir is not None:
        signer = load_ca(ca_dir, passphrase)
        sign_request.certificate = _sign_csr(signer, _wait_for_csr(session, domain, wait_timeout))
    elif certificates is not None:
        sign_request.certificate = to_der(certificates[0])
    _present_step(session, send(session, sign_request, option_values))


@group.command("switch", short_help="Activate the new CA.")
@_step_options
def switch(session: Session, wait_timeout: Duration, **option_values: Any) -> None:
    """Wait until all controllers and nodes trust the new CA, then activate it. The old CA remains trusted.

    \b
    souverixctl pki rotation switch edge-zone-a1 --wait-timeout 10m
    """
    _advance_rotation(session, rotation_pb2.ROTATION_STEP_SWITCH, wait_timeout, option_values)


@group.command("finish", short_help="Withdraw the inactive CA.")
@_step_options
def finish(session: Session, wait_timeout: Duration, **option_values: Any) -> None:
    """Wait until the old CA is no longer in use, then withdraw it. This cannot be undone.

    After `rollback`, this command withdraws the new CA instead.

    \b
    souverixctl pki rotation finish edge-zone-a1 --skip-offline
    """
    _advance_rotation(session, rotation_pb2.ROTATION_STEP_FINISH, wait_timeout, option_values)


@group.command("rollback", short_help="Roll back to the old CA.")
@_domain_argument
@options.write_options
def rollback(session: Session, **option_values: Any) -> None:
    """Roll back to the old CA.

    If you have already run `switch`, all controllers and nodes must switch back. Run `finish` to complete the rollback.

    \b
    souverixctl pki rotation rollback edge-zone-a1
    """
    request = rotation_pb2.AdvanceRotationRequest(step=rotation_pb2.ROTATION_STEP_ROLL_BACK)
    _present_step(session, send(session, request, option_values))


@verbs.get.command("rotation")
@click.argument("domain", metavar="[DOMAIN]", default="")
@listing.options(formats=[Format.CSV])
def get_rotation(session: Session, domain: str) -> None:
    """Show a domain's CAs, its latest rotation, and the principals that have not caught up with it.

    \b
    souverixctl get rotation edge-zone-a1
    """
    reply = session.connection.call(rotation_pb2.GetRotationRequest(domain=domain))
    present(session, reply, lambda: _show_rotation(session, reply.rotation))


def _advance_rotation(
    session: Session, step: rotation_pb2.RotationStep, timeout: Duration, option_values: dict[str, Any]
) -> None:
    """Advances a CA rotation to its next phase, first waiting until no controller, node or user would be locked out.
    Raises `WaitedTooLong`.
    """
    request = rotation_pb2.AdvanceRotationRequest(step=step)
    apply_options(request, option_values)
    last_rejection, contexts, note = None, _find_federation_contexts(session.context), cache(session.output.note)
    for _ in _poll_until_timeout(timeout):
        for context in contexts:
            create_renewer(context).apply_ca_rotations(note)
        if last_rejection is not None:
            # Poll the status instead of retrying the write, because every rejected write is audited.
            stragglers = _fetch_rotation(session, request.domain).stragglers
            if stragglers.blocking_count or (stragglers.offline_count and not request.skip_offline):
                continue
        try:
            reply = session.connection.call(request)
        except ApiError as error:
            if error.reason != "ROTATION_NOT_READY":
                raise
            if last_rejection is None:
                session.output.note(f"waiting: {error.message}")
            last_rejection = error
        else:
            _present_step(session, reply)
            return
    if session.output.is_table:
        _show_stragglers(session, _fetch_rotation(session, request.domain))
    skip_hint = "" if request.skip_offline else ", use --skip-offline to ignore OFFLINE nodes and relays"
    raise WaitedTooLong(
        f"timed out waiting for all principals to catch up with the CA rotation in {request.domain}; "
        "nothing was changed",
        f"retry later{skip_hint}, or use --force to continue without waiting for any of them",
    )


def _find_federation_contexts(current_context: Context) -> list[Context]:
    """Returns one context for each local certificate that belongs to the same federation as `current_context`."""
    file, contexts_by_tls_dir = ContextsFile.read(), {current_context.tls: current_context}
    with suppress(TrustError):
        trust_domain = TrustFiles.in_directory(Path(current_context.tls)).read().identity.trust_domain
        for fields in map(file.get_fields, file.contexts):
            if fields.get("tls") and fields.get("server_name", "").endswith(f".{trust_domain}"):
                contexts_by_tls_dir.setdefault(
                    fields["tls"], Context(**{"retry_for_s": current_context.retry_for_s, **fields})
                )
    return list(contexts_by_tls_dir.values())


def _wait_for_csr(session: Session, domain: str, timeout: Duration, rotation_id: str = "") -> Rotation:
    """Waits for the controller to generate a CSR, and returns the rotation. Raises `BadInput` or `WaitedTooLong`."""
    for _ in _poll_until_timeout(timeout):
        rotation = _fetch_rotation(session, domain)
        if rotation_id not in ("", rotation.state.id):
            continue  # The start request was forwarded, and its event has not replicated back yet.
        if rotation.request:
            return rotation
        if rotation.state.signed:
            raise BadInput(f"domain {domain} has no new CA waiting to be signed")
    raise WaitedTooLong(
        f"timed out waiting for the controller of {domain} to generate a new CA key",
        f"check `souverixctl get rotation {domain}`, then continue with `souverixctl pki rotation "
        f"sign {domain}`; if the controller does not host a CA, add --certificate",
    )


def _poll_until_timeout(timeout: Duration) -> Iterator[None]:
    """Yields immediately, and then once per polling interval until the timeout expires."""
    deadline_s = time.monotonic() + duration_seconds(timeout)
    yield
    while time.monotonic() < deadline_s:
        time.sleep(POLL_INTERVAL_S)
        yield


def _fetch_rotation(session: Session, domain: str) -> Rotation:
    return session.connection.call(rotation_pb2.GetRotationRequest(domain=domain)).rotation


def _sign_csr(signer: IssuingCa, rotation: Rotation) -> bytes:
    key, cas = verify_csr(rotation.request), [parse_der(der) for der in rotation.certificates]
    superseded_cas = cas if rotation.state.HasField("compromise_time") else ()
    return to_der(signer.issue_successor(key, cas[0], _now(), supersedes=superseded_cas))


def _now() -> datetime:
    return datetime.now(UTC)


def _present_step(session: Session, reply: Any) -> None:
    """Prints the state of a CA rotation after a write, and suggests the next command."""
    rotation = reply.rotation
    present_write(session, reply, _format_summary(rotation))
    if reply.receipt.domain and (step := _NEXT_STEPS.get(rotation.state.phase)):
        session.output.note(f"next: souverixctl pki rotation {step} {rotation.domain}")


def _format_summary(rotation: Rotation) -> str:
    state = rotation.state
    if not state.id:
        return f"the CA of {rotation.domain} has never been rotated"
    subject = "the root CA" if state.replaces_root else f"the CA of {rotation.domain}"
    compromise_suffix = (
        f", compromised since {format_time(state.compromise_time)}" if state.HasField("compromise_time") else ""
    )
    return f"rotation of {subject}{compromise_suffix}: {enum_field_name(state, 'phase')}"


def _show_rotation(session: Session, rotation: Rotation) -> None:
    session.output.line(_format_summary(rotation))
    withdrawn = {entry.certificate: entry for entry in rotation.withdrawn}
    rows = []
    for der in dict.fromkeys((*rotation.certificates, *rotation.roots, *withdrawn)):
        certificate = parse_der(der)
        state = "in use" if der == rotation.certificates[0] else "accepted"
        if der in withdrawn:
            state = "compromised" if withdrawn[der].HasField("compromise_time") else "withdrawn"
        kind = "root" if certificate_identity(certificate).is_root else "intermediate"
        expiry = f"{certificate.not_valid_after_utc:%Y-%m-%d}"
        rows.append([kind, state, expiry, fingerprint(certificate)])
    session.output.table(("KIND", "STATE", "EXPIRES", "FINGERPRINT"), rows, "")
    if rotation.state.id:
        _show_stragglers(session, rotation)


def _show_stragglers(session: Session, rotation: Rotation) -> None:
    """Prints the principals that have not completed the current phase of a CA rotation."""
    stragglers, count = rotation.stragglers.listed, rotation.stragglers.count
    columns = build_field_columns("domain", "principal", "state", "reason")
    # After a rotation has finished, only controllers keep reporting their status. Other principals that were left
    # behind are listed in the audit log.
    is_running = rotation.state.phase in _NEXT_STEPS
    empty_note = (
        "all principals have completed this phase"
        if is_running
        else "all controllers have acknowledged the end of the rotation"
    )
    show_table(session, columns, stragglers, empty_note)
    if count > len(stragglers):
        session.output.note(f"{format_count(count - len(stragglers), 'other')} not listed")
