"""Commands that revoke certificates and list revocations. The commands that issue certificates are in `pki`."""

from typing import Any

import click
from cryptography import x509

from souverix.cli import options
from souverix.cli.commands.fleet.cancellation import print_pending_work
from souverix.cli.commands.trust.ca_files import load_certificates
from souverix.cli.output.table import Key, Minor
from souverix.cli.output.times import format_time, parse_time, time_ago
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import exact_time, present_write
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput
from souverix.settings.options import option
from souverix.trust.certificates import certificate_identity, to_der
from souverix.trust.identity import Kind
from souverix.v1 import revocation_pb2


def format_revoked(revoked: revocation_pb2.RevokedCertificates) -> str:
    """Formats the fingerprint, serial number or identity that a revocation covers."""
    match revoked.WhichOneof("kind"):
        case "fingerprint":
            return f"sha256 {revoked.fingerprint}"
        case "serial_number":
            return f"serial {revoked.serial_number}"
        case _:
            before = format_time(revoked.identity.issued_before)
            return f"{revoked.identity.principal} issued before {before}"


def format_renewal_warning(revocation: revocation_pb2.Revocation) -> str:
    """Returns a warning if renewals of the revoked certificate may still be valid, or an empty string otherwise.

    The warning includes the command that revokes those renewals.
    """
    spec = revocation.spec
    principal = spec.principal or "KIND:NAME"
    if spec.certificates.HasField("identity") or principal.startswith(f"{Kind.USER}:"):
        return ""
    if spec.certificates.HasField("serial_number"):
        consequence = (
            "renewals of this certificate stay valid, because certificates identify their "
            "predecessors by fingerprint, not by serial number"
        )
    else:
        consequence = (
            "renewals of this certificate are also revoked if they list it as a predecessor. A "
            "certificate lists only the original and its last 15 predecessors, so an attacker who "
            "has renewed it more than 15 times may still have a valid certificate"
        )
    return (
        f"{consequence}; to revoke all certificates for this identity, run: souverixctl pki revoke "
        f"{principal} --domain {revocation.domain}"
    )


@click.command("revoke", cls=Verb, short_help="Revoke one certificate, or all certificates for an identity.")
@click.argument("identity__principal", metavar="[KIND:NAME]", required=False)
@option(
    "--domain DOMAIN",
    "Domain whose CA issued the certificate. Default: taken from --certificate, or else the controller's domain.",
)
@option(
    "--certificate FILE",
    "Revoke the certificate in this PEM file, DER file or directory.",
    "certificates",
    type=load_certificates,
)
@option("--fingerprint HEX", "Revoke the certificate with this SHA-256 fingerprint.")
@option("--serial HEX", "Revoke the certificate with this serial number.", "serial_number")
@option(
    "--issued-before TIME",
    "With KIND:NAME, revoke certificates issued before this time: 2026-02-27T03:45:00Z, or a "
    "relative duration such as 2h. Default: now.",
    "identity__issued_before",
    type=time_ago,
)
@option(
    "--expires TIME",
    "With --fingerprint or --serial, the certificate's expiry time, after which the revocation can "
    "be removed. Default: never.",
    "certificate_expire_time",
    type=parse_time,  # A duration or weekday would be read as a time in the past.
)
@option("--reason TEXT", "Reason for the revocation.", required=True)
@options.change_options
def revoke(session: Session, certificates: tuple[x509.Certificate, ...] | None, **option_values: Any) -> None:
    """Revoke one certificate, or all existing certificates for an identity. This cannot be undone.

    Once a controller receives the revocation, it rejects new requests and closes open streams that use the certificate.
    It also rejects the queued commands and jobs that were issued with it, which the output lists.

    KIND is controller, node, relay or user. You can issue new certificates for the identity immediately. Renewals of a
    revoked certificate are also revoked, so the machine needs a new join token. The exception is --serial, which
    revokes only that one certificate.

    \b
    souverixctl pki revoke node:edge-7 --domain edge-zone-a1 --reason "stolen from the mast"
    souverixctl pki revoke --certificate alice/ --reason "laptop lost"
    souverixctl pki revoke --fingerprint 5f2a… --domain region-a --reason "key was logged"
    """
    selectors = [option_values[key] for key in ("identity__principal", "fingerprint", "serial_number")]
    if sum(map(bool, (certificates, *selectors))) != 1:
        raise BadInput(
            "exactly one certificate or identity is required",
            "use one of KIND:NAME, --certificate, --fingerprint or --serial",
        )
    if option_values["identity__issued_before"] and not option_values["identity__principal"]:
        raise BadInput("--issued-before requires KIND:NAME")
    if option_values["certificate_expire_time"] and not (
        option_values["fingerprint"] or option_values["serial_number"]
    ):
        raise BadInput("--expires requires --fingerprint or --serial")
    request = revocation_pb2.RevokeCertificateRequest()
    if certificates:
        identity = certificate_identity(certificates[0])
        request.certificate = to_der(certificates[0])
        request.domain = "" if identity.kind is Kind.CA else identity.domain
    reply = send(session, request, option_values)
    revocation = reply.revocation
    outcome = f"revoked in {revocation.domain}: {format_revoked(revocation.spec.certificates)}"
    present_write(session, reply, outcome)
    consequence = "the revocation rejects queued deliveries, but does not stop running ones"
    print_pending_work(session, reply.pending_work, consequence)
    warning = format_renewal_warning(revocation)
    if warning:
        session.output.warn(warning)


REVOCATIONS = Resource(
    message=revocation_pb2.Revocation,
    noun="revocation",
    plural="revocations",
    names="domains/*/revocations/*",
    example="edge-zone-a1/5f2a…",
    columns={
        Key("DOMAIN"): "domain",
        Key("REVOKED"): lambda revocation: format_revoked(revocation.spec.certificates),
        Minor("BY"): "update_principal",
        "AGE": "spec.revoke_time",
        "EXPIRES": exact_time("spec.expire_time"),
        "REASON": "spec.reason",
    },
    filters=(
        option("--subject KIND:NAME", "Show only revocations for this identity.", "principal"),
        option("--expired", "Include revocations of expired certificates.", "show_expired"),
    ),
)
REVOCATIONS.add_get()
REVOCATIONS.add_describe()
