"""Parses signed VEX documents, and verifies them against the signers that a domain trusts for VEX."""

import contextlib
import gzip
import io
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from controller.features.advisories.vex.csaf import read_csaf
from controller.features.advisories.vex.cyclonedx import read_cyclonedx
from controller.features.advisories.vex.openvex import read_openvex
from controller.features.advisories.vex.statements import VexStatement, build_malformed_error
from controller.features.supply.signatures import VerifiedSigner, find_signers
from controller.fleet.supply.certificates import MAX_CHAIN
from controller.fleet.supply.trust import SupplyTrust
from federation.events.features import is_understood
from souverix.trust.certificates import parse_der
from souverix.trust.errors import CertificateRejected
from souverix.trust.evidence.documents import BadDocument, read_json
from souverix.trust.evidence.envelopes import Envelope, is_envelope_signed_by, read_envelope, read_statement
from souverix.v1 import artifact_pb2, vex_pb2

#: Maximum decompressed size. Rancher's document for k3s has 2.5 MB.
MAX_CONTENT_BYTES: Final = 8 * 1024 * 1024

#: Maximum number of statements and JSON values per document. Every replica keeps the statements in memory.
MAX_STATEMENTS: Final = 20_000
MAX_VALUES: Final = 20 * MAX_STATEMENTS

_GZIP_MAGIC: Final = b"\x1f\x8b"


class ParsedVexDocument(NamedTuple):
    """A parsed VEX document whose signature has not been verified."""

    envelope: Envelope
    format: str
    statements: Sequence[VexStatement]
    #: The release digests to which an attestation is limited. Empty if the document is not an attestation.
    subjects: frozenset[str]


@dataclass(frozen=True, slots=True)
class VexVerdict:
    """The result of verifying a VEX document in a domain."""

    #: The resource's computed status fields.
    status: vex_pb2.VexDocument
    signers: Sequence[VerifiedSigner] = ()
    #: The effective statements, indexed by each of their vulnerability IDs.
    statements: Mapping[str, Sequence[VexStatement]] = field(default_factory=dict)
    subjects: frozenset[str] = frozenset()
    #: When the verdict must be recomputed, or None if it does not depend on time.
    expire_ms: int | None = None


def read_document(spec: vex_pb2.VexDocumentSpec) -> ParsedVexDocument:
    """Parses a signed VEX document without verifying the signature.

    Raises `BadDocument` if any statement is invalid, because skipping it could leave a superseded statement in effect.
    """
    content = _decompress(spec.content)
    parsed_json = read_json(content, max_bytes=MAX_CONTENT_BYTES, max_values=MAX_VALUES)
    subjects: list[str] = []
    if spec.signature:
        envelope = Envelope(None, content, (spec.signature,))
    elif isinstance(parsed_json, dict) and parsed_json.keys() & {"dsseEnvelope", "payloadType"}:
        envelope = read_envelope(content, MAX_CONTENT_BYTES)
        attestation = read_statement(envelope)
        parsed_json = attestation.predicate
        subjects = [f"sha256:{digest}" for digest in sorted(attestation.subjects)]
        if not subjects:
            raise build_malformed_error("the attestation has no subject with a SHA-256 digest")
    else:
        raise build_malformed_error("the document is not signed; provide a detached signature or a signed attestation")
    format_name, statement_iter = _parse_statements(parsed_json, subjects)
    statements = list(islice(statement_iter, MAX_STATEMENTS + 1))
    if not statements:
        raise build_malformed_error("the document contains no vulnerability statements")
    if len(statements) > MAX_STATEMENTS:
        raise build_malformed_error(f"the document has more than {MAX_STATEMENTS} statements; split it")
    return ParsedVexDocument(envelope, format_name, statements, frozenset(subjects))


def verify_document(spec: vex_pb2.VexDocumentSpec, trust: SupplyTrust, now_ms: int) -> VexVerdict:
    """Verifies a document and returns its effective statements. Failures are reported in `status.problem`."""
    try:
        document = read_document(spec)
    except BadDocument as error:
        return VexVerdict(vex_pb2.VexDocument(problem=f"failed to parse the document: {error}"))
    identified_statements = [statement for statement in document.statements if statement.is_identified]
    status = vex_pb2.VexDocument(
        format=document.format,
        statement_count=len(document.statements),
        unidentified_count=len(document.statements) - len(identified_statements),
    )
    certificates = spec.certificates or document.envelope.certificates
    recheck_times_ms = list(_not_before_times_ms(certificates))
    signers: list[VerifiedSigner] = []
    try:
        signers = _trusted_signers(document.envelope, certificates, trust, now_ms)
    except BadDocument as error:
        status.problem = str(error)
    status.signers.extend(dict.fromkeys(signature.signer.name for signature in signers))
    recheck_times_ms += [signature.expire_ms for signature in signers if signature.expire_ms is not None]
    if signers and not is_understood(spec):
        # An unknown field could narrow the document. The other statements stay, because they can end a suppression.
        identified_statements = [statement for statement in identified_statements if not statement.suppresses]
        status.problem = "it has settings from a newer release, so it suppresses nothing at this controller"
    by_id: dict[str, list[VexStatement]] = {}
    for statement in identified_statements if signers else ():
        if statement.suppresses and statement.time_ms > now_ms:
            # Defer future-dated suppressions, which would otherwise override any correction issued today.
            recheck_times_ms.append(statement.time_ms)
            status.postdated_count += 1
            continue
        for name in statement.ids:
            by_id.setdefault(name, []).append(statement)
    expire_ms = min((time_ms for time_ms in recheck_times_ms if time_ms > now_ms), default=None)
    return VexVerdict(status, signers, by_id, document.subjects, expire_ms)


def _trusted_signers(
    envelope: Envelope, certificates: Sequence[bytes], trust: SupplyTrust, now_ms: int
) -> list[VerifiedSigner]:
    """Returns the envelope's signers that are currently trusted for VEX. Raises `BadDocument` if there are none."""
    signatures = find_signers(now_ms, trust.signers, certificates, partial(is_envelope_signed_by, envelope))
    vex_signatures = [signature for signature in signatures if artifact_pb2.SIGNER_USE_VEX in signature.signer.uses]
    if unexpired_signatures := [
        signature for signature in vex_signatures if signature.expire_ms is None or now_ms < signature.expire_ms
    ]:
        return unexpired_signatures
    if vex_signatures:
        problem = f"trust in signer {vex_signatures[0].signer.name} has expired"
    elif signatures:
        problem = f"the supply policy does not grant SIGNER_USE_VEX to signer {signatures[0].signer.name}"
    else:
        problem = f"the document is not signed by any signer in the supply policy of {trust.domain}"
    raise BadDocument("SIGNER_UNKNOWN", problem)


def _not_before_times_ms(certificates: Sequence[bytes]) -> Iterator[int]:
    for certificate in certificates[:MAX_CHAIN]:
        with contextlib.suppress(CertificateRejected):
            yield int(parse_der(certificate).not_valid_before_utc.timestamp() * 1000)


def _parse_statements(parsed_json: Any, subjects: Sequence[str]) -> tuple[str, Iterator[VexStatement]]:
    match parsed_json:
        case {"@context": str(context)} if context.startswith("https://openvex.dev/ns"):
            return "OpenVEX", read_openvex(parsed_json, subjects)
        case {"bomFormat": "CycloneDX"}:
            return "CycloneDX", read_cyclonedx(parsed_json)
        case {"document": {"csaf_version": "2.0"}}:
            return "CSAF", read_csaf(parsed_json)
    raise build_malformed_error("the document is not OpenVEX, CycloneDX or CSAF 2.0")


def _decompress(content: bytes) -> bytes:
    if not content.startswith(_GZIP_MAGIC):
        return content
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(content)) as file:
            content = file.read(MAX_CONTENT_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise build_malformed_error("the gzip data is corrupt") from error
    if len(content) > MAX_CONTENT_BYTES:
        raise build_malformed_error(
            f"the document is larger than {MAX_CONTENT_BYTES} bytes when decompressed; split it"
        )
    return content
