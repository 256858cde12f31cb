"""Signs an attestation statement with a TPM quote of the boot PCRs."""

import hashlib
from pathlib import Path

from souverix.agent.v1.nodelink_pb2 import AttestationStatement, TpmQuote
from souverix.tpm.errors import TpmUnavailableError
from souverix.tpm.keys import TpmKey
from souverix.tpm.structures import StructureError, verify_attest
from souverix.trust.agent_proofs import (
    MAX_BOOT_LOG_BYTES,
    QUOTE_SCHEME,
    QUOTED_PCRS,
    Attester,
    boot_digest,
    statement_message,
)

_SELECTION = {"sha256": QUOTED_PCRS}


def quote(key: TpmKey, attester: Attester, statement: AttestationStatement, log_file: Path, known_boot: bytes) -> None:
    """Adds a TPM quote to `statement`, plus the boot log and PCR values unless their digest is `known_boot`.

    This call blocks. It is safe to retry after it raises TpmError.
    """
    pcrs = key.tpm.read_pcrs(_SELECTION)["sha256"]
    values = [pcrs[pcr] for pcr in sorted(pcrs)]
    log, quote_message = _read_boot_log(log_file)
    statement.scheme, statement.public_key = QUOTE_SCHEME, hashlib.sha256(key.public.data).digest()
    statement.quote.CopyFrom(quote_message)
    digest = hashlib.sha256(statement_message(statement, attester)).digest()
    signed_quote = key.tpm.quote(key.wrapped, _SELECTION, digest)
    try:
        pcr_digest = verify_attest(key.public, *signed_quote).digest
    except StructureError as error:
        raise TpmUnavailableError(f"the TPM at {key.tpm.path} returned an invalid quote: {error}") from error
    if pcr_digest != hashlib.sha256(b"".join(values)).digest():
        raise TpmUnavailableError(f"the PCRs of the TPM at {key.tpm.path} changed during a quote")
    statement.quote.attest, statement.signature = signed_quote
    if len(values) == len(QUOTED_PCRS) and boot_digest(quote_message, pcr_digest) != known_boot:
        statement.quote.pcr_values.extend(values)
        statement.boot_log = log


def _read_boot_log(log_file: Path) -> tuple[bytes, TpmQuote]:
    """Returns the boot log, and a quote message that contains the log's digest or the read error."""
    try:
        with log_file.open("rb") as file:
            log = file.read(MAX_BOOT_LOG_BYTES + 1)
    except OSError as error:
        return b"", TpmQuote(
            boot_log_error=f"{log_file}: {error.strerror}", is_boot_log_missing=isinstance(error, FileNotFoundError)
        )
    if not log:
        return b"", TpmQuote(boot_log_error=f"{log_file} is empty", is_boot_log_missing=True)
    if len(log) > MAX_BOOT_LOG_BYTES:
        return b"", TpmQuote(boot_log_error=f"{log_file} exceeds {MAX_BOOT_LOG_BYTES // 1024} KiB")
    return log, TpmQuote(boot_log_digest=hashlib.sha256(log).digest())
