"""Reports where the node certificate's private key is stored and whether it works, for `status` and `doctor`."""

from functools import partial
from pathlib import Path

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.join.pending_key import TPM_KEYS_FILE
from souverix.tpm.errors import OtherTpmError, TpmClearedError, TpmError
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import parse_tpm_keys

_JOIN_ADVICE = "run `souverix-node join --tpm` to request a certificate now and see the result"
_REMEDIES: dict[type[TpmError], str] = {
    TpmClearedError: f"a running agent re-enrolls automatically; {_JOIN_ADVICE}",
    OtherTpmError: (
        f"if the TPM was replaced, an operator must approve or register the new TPM; {_JOIN_ADVICE}. If this disk "
        "is a clone, erase it"
    ),
}
_DEFAULT_REMEDY = "fix the TPM error without clearing the TPM; the agent resumes automatically when the TPM responds"


def diagnose_key(key_file: Path) -> Finding:
    """Checks the private key and reports its location. Loads TPM keys, so it may block on the TPM."""
    finding = partial(Finding, CheckStep.KEYS)
    try:
        keys = parse_tpm_keys(key_file, key_file.read_bytes())
    except (OSError, FilesUnusable) as error:
        return finding(CheckOutcome.FAILED, f"cannot read the key: {error}", "restore the file, or enroll again")
    location = f"stored in file {key_file}"
    if keys is not None:
        try:
            keys.check()
        except TpmError as error:
            return finding(CheckOutcome.FAILED, str(error), _REMEDIES.get(type(error), _DEFAULT_REMEDY))
        location = f"stored in the TPM at {keys.tpm.path}, endorsement key {' or '.join(keys.endorsement_fingerprints)}"
    if key_file.with_name(TPM_KEYS_FILE).exists():
        return finding(CheckOutcome.WARNING, f"{location}; new TPM keys are waiting to be accepted", _JOIN_ADVICE)
    return finding(CheckOutcome.OK, location)
