"""Revokes certificates and lists revocations. The verbs that create certificates are in `pki`."""

from __future__ import annotations

from typing import Any

import click
from cryptography import x509

from souverix.cli import options
from souverix.cli.commands.trust.authority_files import certificates_at
from souverix.cli.output.table import Key, Minor
from souverix.cli.output.times import format_time, time_ago
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import exact_time, present_write
from souverix.cli.session import Session, Verb
from souverix.client.errors import BadInput
from souverix.settings.options import option
from souverix.trust.certificates import identity_of, to_der
from souverix.trust.identity import Kind
from souverix.v1 import revocation_pb2


def format_revoked(revoked: revocation_pb2.RevokedCertificates) -> str:
    """Describes in a few words what is revoked."""
    match revoked.WhichOneof("kind"):
        case "fingerprint":
            return f"sha256 {revoked.fingerprint}"
        case "serial_number":
            return f"serial {revoked.serial_number}"
        case _:
            before = format_time(revoked.identity.issued_before)
            return f"{revoked.identity.principal} issued before {before}"


def renewal_warning(revocation: revocation_pb2.Revocation) -> str:
    """Returns a warning if certificates renewed from the revoked one may still be valid, else an empty text.

    The warning contains the command that revokes them too.
    """
    spec = revocation.spec
    principal = spec.principal or "KIND:NAME"
    if spec.certificates.HasField("identity") or principal.startswith(f"{Kind.USER}:"):
        return ""
    if spec.certificates.HasField("serial_number"):
        consequence = (
            "certificates that were renewed from it stay valid, because certificates name their predecessors only by"
            " fingerprint"
        )
    else:
        consequence = (
            "certificates that were renewed from it are revoked too, if they name it: each certificate names the first"
            " one and the fifteen before it. If somebody else has used it for longer, other certificates may still be"
            " valid"
        )
    return (
        f"{consequence}; to revoke all certificates of this identity:"
        f" souverixctl pki revoke {principal} --domain {revocation.domain}"
    )


@click.command(
    "revoke", cls=Verb, short_help="Revoke one certificate, or all certificates of an identity."
)
@click.argument("identity__principal", metavar="[KIND:NAME]", required=False)
@option(
    "--domain DOMAIN",
    "Domain whose authority issued the certificate. Default: as in the certificate file, else the domain of the"
    " controller that you ask.",
)
@option(
    "--certificate FILE",
    "Revoke one certificate: its file in PEM or DER, or its directory.",
    "certificates",
    type=certificates_at,
)
@option("--fingerprint HEX", "Revoke one certificate, by its SHA-256 fingerprint.")
@option("--serial HEX", "Revoke one certificate, by its serial number.", "serial_number")
@option(
    "--issued-before TIME",
    "For KIND:NAME: revoke the certificates issued before this time, 2026-02-27T03:45:00Z or a DURATION ago."
    " Default: now.",
    "identity__issued_before",
    type=time_ago,
)
@option(
    "--expires TIME",
    "For --fingerprint and --serial: when the certificate expires. The revocation can be removed afterwards."
    " Default: never.",
    "certificate_expire_time",
    type=time_ago,
)
@option("--reason TEXT", "The reason, for people.", required=True)
@options.change_options
def revoke(
    session: Session, certificates: tuple[x509.Certificate, ...] | None, **given: Any
) -> None:
    """Revoke all present certificates of an identity, or a single certificate. This cannot be undone.

    As soon as a controller knows a revocation, it refuses new calls and ends open streams with the certificate.

    KIND is controller, node, relay or user. You can issue new certificates for the identity immediately. Certificates
    that were renewed from a revoked one are revoked too; a machine then needs a new token. With --serial, only the
    certificate itself is revoked.

    \b
    souverixctl pki revoke node:edge-7 --domain edge-zone-a1 --reason "stolen from the mast"
    souverixctl pki revoke --certificate alice/ --reason "laptop lost"
    souverixctl pki revoke --fingerprint 5f2a… --domain region-a --reason "key was logged"
    """
    named = [given[each] for each in ("identity__principal", "fingerprint", "serial_number")]
    if sum(map(bool, (certificates, *named))) != 1:
        raise BadInput(
            "give exactly one certificate or identity",
            "use one of KIND:NAME, --certificate, --fingerprint and --serial",
        )
    if given["identity__issued_before"] and not given["identity__principal"]:
        raise BadInput("--issued-before works only with KIND:NAME", "remove it")
    if given["certificate_expire_time"] and not (given["fingerprint"] or given["serial_number"]):
        raise BadInput("--expires works only with --fingerprint or --serial", "remove it")
    request = revocation_pb2.RevokeCertificateRequest()
    if certificates:
        identity = identity_of(certificates[0])
        request.certificate = to_der(certificates[0])
        request.domain = "" if identity.kind is Kind.AUTHORITY else identity.domain
    reply = send(session, request, given)
    revoked = reply.revocation
    done = f"revoked in {revoked.domain}: {format_revoked(revoked.spec.certificates)}"
    present_write(session, reply, done)
    warning = renewal_warning(revoked)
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
        "UNTIL": exact_time("spec.expire_time"),
        "REASON": "spec.reason",
    },
    filters=(
        option("--of KIND:NAME", "Only revocations of this identity.", "principal"),
        option("--expired", "Include revocations of expired certificates.", "show_expired"),
    ),
)
REVOCATIONS.add_get()
REVOCATIONS.add_describe()
