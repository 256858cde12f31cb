"""Tells `status` and `doctor` where the key of a node's certificate is, and whether it works."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.tpm.errors import OtherTpmError, TpmClearedError, TpmError
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import tpm_keys_in

_ASK = "`souverix-node join --tpm` asks now, and shows the answer"
_CURES: dict[type[TpmError], str] = {
    TpmClearedError: f"a running agent enrolls again by itself; {_ASK}",
    OtherTpmError: f"if the TPM was replaced, a person must approve or list the new one; {_ASK}. "
    "If this disk is a copy, erase it",
}
_REPAIR = "repair that, and do not clear the TPM: the agent goes on by itself when the TPM answers"


def key_finding(key_file: Path) -> Finding:
    """Loads keys that are in a TPM, and so can wait for it."""
    finding = partial(Finding, CheckStep.KEYS)
    try:
        keys = tpm_keys_in(key_file, key_file.read_bytes())
    except (OSError, FilesUnusable) as error:
        return finding(
            CheckOutcome.FAILED, f"unknown: {error}", "restore the file, or enroll again"
        )
    place = f"in the file {key_file}"
    if keys is not None:
        try:
            keys.check()
        except TpmError as error:
            return finding(CheckOutcome.FAILED, str(error), _CURES.get(type(error), _REPAIR))
        place = f"in the TPM at {keys.tpm.path}, endorsement key {' or '.join(keys.endorsement_fingerprints)}"
    if key_file.with_name(TPM_KEYS_FILE).exists():
        return finding(
            CheckOutcome.WARNING, f"{place}; new keys in a TPM are not accepted yet", _ASK
        )
    return finding(CheckOutcome.OK, place)
