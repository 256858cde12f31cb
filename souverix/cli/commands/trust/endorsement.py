"""Commands that manage a domain's registered TPM endorsement keys and trusted TPM manufacturers."""

import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from souverix.cli import listing, options, verbs
from souverix.cli.commands.trust.endorsement_csv import EndorsementKeyFile, EndorsementKeyRow
from souverix.cli.documents import prefix_errors
from souverix.cli.output.table import Minor, Wide
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import present, scoped_id, warn_about_writes
from souverix.cli.session import Session
from souverix.client.errors import ApiError, BadInput, ClientError
from souverix.formatting import format_count
from souverix.pkix.certificates import CertificateError
from souverix.settings.options import option
from souverix.tpm.certificates import parse_certificate, parse_pem_certificates
from souverix.trust.bounded_files import read_bounded
from souverix.v1 import endorsement_pb2, enrollment_pb2

#: The maximum number of entries that a controller accepts per request.
MAX_BATCH_ENTRIES = 200

#: The input file size limit, enough for about 30,000 rows with certificates.
MAX_FILE_BYTES = 64 * 1024 * 1024

#: The maximum number of errors to print. Larger numbers of errors usually share a single cause.
MAX_ERRORS_SHOWN = 50

ENDORSEMENT_KEYS = Resource(
    message=endorsement_pb2.EndorsementKey,
    noun="endorsement key",
    plural="endorsement keys",
    names="domains/*/endorsement-keys/*",
    example="edge-zone-a1/3f9a01c2de77b0e4a915",
    columns={
        "KEY": scoped_id,
        "NODE": "spec.node",
        "ENROLLED": "enroll_time",
        Minor("REGISTERED BY"): "update_principal",
        "AGE": "update_time",
        Wide("FINGERPRINT"): "spec.fingerprint",
    },
    filters=(option("--node NODE", "Show only keys for this node."),),
)
ENDORSEMENT_KEYS.add_get(
    "A TPM with a registered key can enroll without a token. A key's ID is the first 20 digits of its fingerprint."
)
ENDORSEMENT_KEYS.add_describe()
ENDORSEMENT_KEYS.add_delete("A node that enrolled with this key stays enrolled until you revoke its certificate.")


@verbs.create.command("endorsement-keys")
@click.argument("domain")
@option("-f --file FILE", "CSV file to import.", type=options.FILE, required=True)
@option("--node-column NAME", "Column that contains the node names.", default="node")
@option("--key-column NAME", "Column that contains the keys. Default: fingerprint, public_key or certificate.")
@option(
    "--replace",
    "Allow the imported TPMs to take over existing nodes, and overwrite existing entries in the same domain.",
)
@options.write_options
def import_keys(
    session: Session, domain: str, file: Path, node_column: str, key_column: str | None, **option_values: Any
) -> None:
    """Import TPM endorsement keys from a manufacturer's CSV file.

    Each TPM can then enroll without a token, as the node named in its row. A key is given as a SHA-256 fingerprint, or
    as a public key or certificate in PEM or base64. The optional columns "domain", "tags" and "label.NAME" set the new
    node's domain, tags and labels. Other columns are ignored.

    All rows are validated before any are imported. It is safe to run the command again, because keys that are already
    registered are left unchanged.

    \b
    souverixctl create endorsement-keys edge-zone-a1 -f delivery.csv --dry-run
    souverixctl create endorsement-keys edge-zone-a1 -f delivery.csv --node-column serial --key-column ek
    """
    with prefix_errors(str(file)):
        key_list = EndorsementKeyFile(read_bounded(file, MAX_FILE_BYTES), domain, node_column, key_column)
    if not key_list.lines and not key_list.problems:
        raise BadInput(f"{file} contains no keys", "add at least one row after the header")
    if key_list.ignored and session.output.is_table:
        session.output.note(f"ignored columns: {', '.join(key_list.ignored)}")
    batches = list(_split_into_batches(key_list.lines))
    replies = _send_batches(session, batches, {**option_values, "validate_only": True})
    for batch, reply in zip(batches, replies, strict=True):
        key_list.problems |= {batch[index].number: text for index, text in reply.problems.items()}
    if key_list.problems:
        for line_number, text in sorted(key_list.problems.items())[:MAX_ERRORS_SHOWN]:
            session.output.warn(f"line {line_number}: {text}")
        raise BadInput(
            f"{file} has {format_count(len(key_list.problems), 'invalid line')}; nothing was imported",
            "fix or remove the lines listed above and run the command again",
        )
    if not option_values["validate_only"]:
        pairs = zip(batches, replies, strict=True)
        batches_to_write = [batch for batch, reply in pairs if reply.changed_count or option_values["durable_at"]]
        # The reply to a retried request has no count, so report the count from the validation pass.
        warn_about_writes(
            session, [response.receipt for response in _send_batches(session, batches_to_write, option_values)]
        )
    changed_count = sum(reply.changed_count for reply in replies)
    outcome = "would be imported (--dry-run)" if option_values["validate_only"] else "imported"
    unchanged_count = len(key_list.lines) - changed_count
    text = f"{format_count(changed_count, 'endorsement key')} {outcome}, {unchanged_count} unchanged"
    combined_response = endorsement_pb2.ImportEndorsementKeysResponse(changed_count=changed_count)
    present(session, combined_response, lambda: session.output.line(text))


@verbs.get.command("join-command")
@click.argument("domain", default="")
@listing.options(formats=())
def show_join_command(session: Session, domain: str) -> None:
    """Print the command that enrolls a node using its TPM.

    The printed command contains no secrets, so you can include it in an OS image. DOMAIN defaults to the controller's
    own domain. Its controller must be reachable, and you need the domain-admin role in it.

    \b
    souverixctl get join-command edge-zone-a1
    """
    request = enrollment_pb2.CreateJoinTokenRequest(domain=domain, validate_only=True)
    request.spec.kind = enrollment_pb2.ENROLLMENT_KIND_NODE
    command = session.connection.call(request).tpm_join_command
    if not command:
        raise ClientError(
            "the controller does not advertise an enrollment address",
            "set listen.enrollment_address and listen.host in the controller configuration",
        )
    reply = enrollment_pb2.CreateJoinTokenResponse(tpm_join_command=command)
    present(session, reply, lambda: session.output.line(command))


def _split_into_batches(rows: list[EndorsementKeyRow]) -> Iterator[list[EndorsementKeyRow]]:
    by_domain: dict[str, list[EndorsementKeyRow]] = {}
    for line in rows:
        by_domain.setdefault(line.domain, []).append(line)
    for domain_rows in by_domain.values():
        for start in range(0, len(domain_rows), MAX_BATCH_ENTRIES):
            yield domain_rows[start : start + MAX_BATCH_ENTRIES]


def _send_batches(
    session: Session, batches: list[list[EndorsementKeyRow]], option_values: Mapping[str, Any]
) -> list[endorsement_pb2.ImportEndorsementKeysResponse]:
    """Sends one import request per batch. On failure, prints the CSV line number of the failed batch and raises
    `ApiError`.
    """
    replies, is_dry_run = [], option_values["validate_only"]
    with session.output.progress() as progress:
        for batch in progress.track(batches, description="checking" if is_dry_run else "writing"):
            line_number, domain, _ = batch[0]
            request = endorsement_pb2.ImportEndorsementKeysRequest(
                domain=domain, entries=[line.entry for line in batch]
            )
            request_id = hashlib.sha256(f"{option_values['request_id']}/{line_number}".encode()).hexdigest()[:32]
            try:
                replies.append(send(session, request, {**option_values, "request_id": request_id}))
            except ApiError:
                advice = "nothing was imported" if is_dry_run else "run the command again to import the rest"
                session.output.warn(f"stopped at line {line_number}, for domain {domain}; {advice}")
                raise
    return replies


def _read_certificate_files(context: click.Context, _: click.Parameter, paths: tuple[Path, ...]) -> str | None:
    """Reads the certificates in the given files and returns them as one PEM string, dropping any other content."""
    certificates = []
    for path in paths:
        data = read_bounded(path, MAX_FILE_BYTES)
        try:
            certificates += parse_pem_certificates(data) if b"-----BEGIN" in data else [parse_certificate(data)]
        except CertificateError as error:
            raise BadInput(f"failed to read PEM or DER certificates from {path}: {error}") from error
    return "".join(certificate.to_pem() for certificate in certificates) or None


MANUFACTURERS = Resource(
    message=endorsement_pb2.TpmManufacturer,
    noun="TPM manufacturer",
    plural="TPM manufacturers",
    word="tpm-manufacturer",
    names="domains/*/tpm-manufacturers/*",
    example="global/acme",
    columns={
        "MANUFACTURER": scoped_id,
        "ROOTS": lambda manufacturer: "; ".join(sorted(manufacturer.roots.values())),
        Minor("TRUSTED BY"): "update_principal",
        "AGE": "update_time",
    },
    spec_options=(
        option(
            "--certificates FILE",
            "The manufacturer's complete set of root and intermediate CA certificates, in PEM or DER. Repeatable.",
            type=options.FILE,
            multiple=True,
            callback=_read_certificate_files,
        ),
    ),
)
MANUFACTURERS.add_get(
    "A trusted manufacturer's certificate proves that a TPM is genuine, but does not by itself allow "
    "a node to enroll. Trust applies to the domain and its subdomains."
)
MANUFACTURERS.add_describe()
MANUFACTURERS.add_create("--certificates root.pem --certificates intermediates.pem")
MANUFACTURERS.add_set("--certificates root.pem --certificates intermediates.pem")
MANUFACTURERS.add_delete(
    "Nodes with this manufacturer's TPMs stay enrolled, but its certificates no longer prove that those "
    "TPMs are genuine."
)
