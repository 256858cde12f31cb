"""TPM errors. Each message includes the device path and the cause."""


class TpmError(Exception):
    """The base class for TPM errors."""


class TpmUnavailableError(TpmError):
    """The TPM is missing, busy or unresponsive, or rejected a command. Its keys may become usable again."""


class TpmCommandError(TpmUnavailableError):
    """The TPM returned an error. `code` is the TPM_RC value without the argument index."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


class TpmClearedError(TpmError):
    """The TPM was cleared after the key was created, so the key is permanently lost."""


class OtherTpmError(TpmError):
    """The key was created by a different TPM. Either the TPM was replaced or the disk was cloned."""
