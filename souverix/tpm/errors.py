"""Why a TPM did not do what it was asked. Each message names the TPM and the cause."""


class TpmError(Exception):
    """Any failure of a TPM."""


class TpmUnavailableError(TpmError):
    """The TPM is missing, busy or silent, or refuses a command. Its keys may work again later."""


class TpmRefusedError(TpmUnavailableError):
    """The TPM has answered with an error. `code` is the TPM_RC, without the number of the argument."""

    def __init__(self, message: str, code: int) -> None:
        super().__init__(message)
        self.code = code


class TpmClearedError(TpmError):
    """This TPM has made the key, and has been cleared since. The key is gone for good."""


class OtherTpmError(TpmError):
    """Another TPM has made the key: the TPM was replaced, or the disk was copied."""
