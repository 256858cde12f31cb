"""The TPMs that a domain knows: its list of endorsement keys, and the manufacturers that it trusts."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from souverix.cli import listing, options, verbs
from souverix.cli.commands.trust.endorsement_csv import KeyList, Line
from souverix.cli.output.table import Minor, Wide
from souverix.cli.requests import send
from souverix.cli.resources import Resource
from souverix.cli.results import present, scoped_id, warn_of_writes
from souverix.cli.session import Session
from souverix.client.errors import BadInput, ClientError, Refused
from souverix.formatting import counted
from souverix.settings.options import option
from souverix.tpm.endorsement import UNUSABLE, read_certificate
from souverix.trust.bounded_files import read_bounded
from souverix.v1 import endorsement_pb2, enrollment_pb2

#: Entries of one request: the most that a controller takes.
BATCH_ENTRIES = 200

#: Largest file: about 30,000 lines with certificates.
MAX_FILE_BYTES = 64 * 1024 * 1024

#: Problems that are printed. More than these mostly have one cause.
MAX_PROBLEMS = 50

KEYS = Resource(
    message=endorsement_pb2.EndorsementKey,
    noun="endorsement key",
    plural="endorsement keys",
    names="domains/*/endorsement-keys/*",
    example="edge-zone-a1/3f9a01c2de77b0e4a915",
    columns={
        "KEY": scoped_id,
        "NODE": "spec.node",
        "ENROLLED": "enroll_time",
        Minor("LISTED BY"): "update_principal",
        "AGE": "update_time",
        Wide("FINGERPRINT"): "spec.fingerprint",
    },
    filters=(option("--node NODE", "Only the entries for this node."),),
)
KEYS.add_get("Their TPMs enroll without a token. An id is the first 20 digits of the fingerprint.")
KEYS.add_describe()
KEYS.add_delete("A node that has enrolled with it stays enrolled, until you revoke it.")


@verbs.create.command("endorsement-keys")
@click.argument("domain")
@option("-f --file FILE", "The list, in CSV.", type=options.FILE, required=True)
@option("--node-column NAME", "The column with the names of the nodes.", default="node")
@option(
    "--key-column NAME",
    "The column with the keys. Default: fingerprint, public_key or certificate.",
)
@option(
    "--replace",
    "Let lines name nodes that exist, so that these TPMs can become them, and replace entries of the same domain.",
)
@options.write_options
def import_keys(
    session: Session,
    domain: str,
    file: Path,
    node_column: str,
    key_column: str | None,
    **given: Any,
) -> None:
    """Import a manufacturer's list of TPMs. Each can then enroll without a token, as the node that its line names.

    A key is its SHA-256 fingerprint, or the public key or its certificate in PEM or base64. The optional columns
    "domain", "tags" and "label.NAME" set the domain, tags and labels of a new node. Other columns are ignored.

    All lines are checked before one is written. You can repeat the command: what is listed already stays.

    \b
    souverixctl create endorsement-keys edge-zone-a1 -f delivery.csv --dry-run
    souverixctl create endorsement-keys edge-zone-a1 -f delivery.csv --node-column serial --key-column ek
    """
    content = KeyList(read_bounded(file, MAX_FILE_BYTES), domain, node_column, key_column)
    if not content.lines and not content.problems:
        raise BadInput(f"{file} has no line with a key", "add one below the names of the columns")
    if content.ignored and session.output.is_table:
        session.output.note(f"ignored columns: {', '.join(content.ignored)}")
    batches = list(_batches(content.lines))
    replies = _send_all(session, batches, {**given, "validate_only": True})
    for batch, reply in zip(batches, replies, strict=True):
        content.problems |= {batch[at].number: text for at, text in reply.problems.items()}
    if content.problems:
        for number, text in sorted(content.problems.items())[:MAX_PROBLEMS]:
            session.output.warn(f"line {number}: {text}")
        raise BadInput(
            f"{counted(len(content.problems), 'line')} of {file} cannot be listed, so nothing was written",
            "correct or remove them, and repeat the command",
        )
    if not given["validate_only"]:
        pairs = zip(batches, replies, strict=True)
        due = [batch for batch, reply in pairs if reply.changed_count or given["durable_at"]]
        # The reply to a repeated request has no count, so that of the check is shown.
        warn_of_writes(session, [each.receipt for each in _send_all(session, due, given)])
    changed = sum(each.changed_count for each in replies)
    done = "would be listed (--dry-run)" if given["validate_only"] else "listed"
    text = f"{counted(changed, 'endorsement key')} {done}, {len(content.lines) - changed} unchanged"
    total = endorsement_pb2.ImportEndorsementKeysResponse(changed_count=changed)
    present(session, total, lambda: session.output.line(text))


@verbs.get.command("join-command")
@click.argument("domain", default="")
@listing.options(formats=())
def show_join_command(session: Session, domain: str) -> None:
    """Print the command with which nodes join by their TPM. It has no secret, so it can be in an image.

    DOMAIN's controller must be reachable. Without DOMAIN, it is the controller that you ask. You need the role
    domain-admin there.

    \b
    souverixctl get join-command edge-zone-a1
    """
    request = enrollment_pb2.CreateJoinTokenRequest(domain=domain, validate_only=True)
    request.spec.kind = enrollment_pb2.ENROLLMENT_KIND_NODE
    command = session.connection.call(request).tpm_join_command
    if not command:
        raise ClientError(
            "the controller has not said where it is reached",
            "upgrade it, and set listen.enrollment_address and listen.host",
        )
    reply = enrollment_pb2.CreateJoinTokenResponse(tpm_join_command=command)
    present(session, reply, lambda: session.output.line(command))


def _batches(lines: list[Line]) -> Iterator[list[Line]]:
    by_domain: dict[str, list[Line]] = {}
    for line in lines:
        by_domain.setdefault(line.domain, []).append(line)
    for some in by_domain.values():
        for start in range(0, len(some), BATCH_ENTRIES):
            yield some[start : start + BATCH_ENTRIES]


def _send_all(
    session: Session, batches: list[list[Line]], given: Mapping[str, Any]
) -> list[endorsement_pb2.ImportEndorsementKeysResponse]:
    """Sends a request for each batch. Raises `Refused`, after it has said how far it came."""
    replies, is_check = [], given["validate_only"]
    with session.output.progress() as progress:
        for batch in progress.track(batches, description="checking" if is_check else "writing"):
            number, domain, _ = batch[0]
            request = endorsement_pb2.ImportEndorsementKeysRequest(
                domain=domain, entries=[line.entry for line in batch]
            )
            request_id = hashlib.sha256(f"{given['request_id']}/{number}".encode()).hexdigest()[:32]
            try:
                replies.append(send(session, request, {**given, "request_id": request_id}))
            except Refused:
                left = "nothing was written" if is_check else "repeat the command to write the rest"
                session.output.warn(f"stopped at line {number}, for domain {domain}; {left}")
                raise
    return replies


def _certificates(
    context: click.Context, _: click.Parameter, paths: tuple[Path, ...]
) -> str | None:
    """Returns the certificates of some files in PEM, without anything else that they hold."""
    found = []
    for path in paths:
        data = read_bounded(path, MAX_FILE_BYTES)
        try:
            found += (
                x509.load_pem_x509_certificates(data)
                if b"-----BEGIN" in data
                else [read_certificate(data)]
            )
        except UNUSABLE as error:
            raise BadInput(f"{path} has no certificate in PEM or DER, or a damaged one") from error
    return "".join(each.public_bytes(Encoding.PEM).decode() for each in found) or None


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
            "All roots and intermediate authorities of the manufacturer, in PEM or DER. Repeatable.",
            type=options.FILE,
            multiple=True,
            callback=_certificates,
        ),
    ),
)
MANUFACTURERS.add_get(
    "A manufacturer's certificate proves that a TPM is real, in its domain and below. It admits no node."
)
MANUFACTURERS.add_describe()
MANUFACTURERS.add_create("--certificates root.pem --certificates intermediates.pem")
MANUFACTURERS.add_set("--certificates root.pem --certificates intermediates.pem")
MANUFACTURERS.add_delete("Nodes with its TPMs stay enrolled, but it no longer vouches for them.")
