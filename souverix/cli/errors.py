"""CLI errors and their exit codes. `main.py` prints the errors."""

import errno
from collections.abc import Mapping

from souverix.cli.exit_codes import ExitCode
from souverix.client import StatusCode
from souverix.client.errors import ApiError, BadInput, ClientError, WaitedTooLong
from souverix.formats.bundle.errors import INVALID_BUNDLE_REASONS
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.trust.errors import FilesUnusable, FileUnwritable, KeyUnavailable, KeyUnreadable, NameInvalid, TrustError

_EXIT_CODES: Mapping[object, ExitCode] = {
    BadInput: ExitCode.USAGE,
    WaitedTooLong: ExitCode.TIMEOUT,
    StatusCode.INVALID_ARGUMENT: ExitCode.USAGE,
    StatusCode.NOT_FOUND: ExitCode.NOT_FOUND,
    StatusCode.ALREADY_EXISTS: ExitCode.CONFLICT,
    StatusCode.ABORTED: ExitCode.CONFLICT,
    StatusCode.FAILED_PRECONDITION: ExitCode.CONFLICT,
    StatusCode.PERMISSION_DENIED: ExitCode.DENIED,
    StatusCode.UNAUTHENTICATED: ExitCode.DENIED,
    StatusCode.UNAVAILABLE: ExitCode.UNAVAILABLE,
    StatusCode.RESOURCE_EXHAUSTED: ExitCode.UNAVAILABLE,
    StatusCode.DEADLINE_EXCEEDED: ExitCode.TIMEOUT,
    StatusCode.DATA_LOSS: ExitCode.NOT_INTACT,
}

#: The errors of a write to a full disk or file.
_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


class IntegrityError(ClientError):
    """Data does not match its digest or its signatures. The operator must investigate before trusting it."""

    exit_code = ExitCode.NOT_INTACT


class AuditLogIncomplete(ClientError):
    """The audit log shows no sign of tampering, but some entries were lost in a restore."""

    exit_code = ExitCode.INCOMPLETE


class RolloutStopped(ClientError):
    """The rollout that a command was waiting for is paused, aborted, blocked or expired."""

    exit_code = ExitCode.STOPPED


class ManualChangeKept(ClientError):
    """`apply` refuses a write, because it would overwrite a manual change or an open conflict."""

    exit_code = ExitCode.MANUAL_CHANGE


class ResultsAwaitBundle(ClientError):
    """A command has not failed anywhere, but is still queued for nodes behind an air gap."""

    exit_code = ExitCode.QUEUED


class NotFound(ClientError):
    """The controller has no resource with the requested name."""

    exit_code = ExitCode.NOT_FOUND


class _Denied(ClientError):
    exit_code = ExitCode.DENIED


class _Unavailable(ClientError):
    exit_code = ExitCode.UNAVAILABLE


def exit_code_for_error(error: ClientError) -> ExitCode:
    """Returns the exit code for an error."""
    # The controller reports an invalid argument, but `bundle import` may have imported other files.
    if isinstance(error, ApiError) and error.reason in INVALID_BUNDLE_REASONS:
        return ExitCode.NOT_INTACT
    kind = error.code if isinstance(error, ApiError) else type(error)
    default_code: ExitCode = getattr(error, "exit_code", ExitCode.FAILED)
    code = _EXIT_CODES.get(kind, default_code)
    if error.outcome_unknown and code is not ExitCode.TIMEOUT:
        return ExitCode.UNAVAILABLE
    return code


def to_client_error(error: Exception) -> ClientError | None:
    """Converts a file, key or certificate error to a `ClientError` with a hint and an exit code.

    Returns None for unexpected errors, which indicate a bug.
    """
    match error:
        case ClientError():
            return error
        case NameInvalid():
            return BadInput(str(error))
        case KeyUnreadable():
            return BadInput(str(error), "check the key file and its passphrase")
        case KeyUnavailable():
            return BadInput(str(error), "check the URI, the PIN, and that the HSM is connected")
        case FileUnwritable():
            return BadInput(str(error), "check the path, and that its disk is writable and has free space")
        case FilesUnusable():
            return BadInput(str(error), "see --help for the required files")
        case JoinRejected():
            return _Denied(str(error))
        case JoinUnavailable():
            return _Unavailable(str(error))
        case TrustError():
            return ClientError(str(error))
        case OSError(filename=None) if error.errno in _DISK_ERRORS:
            # This is not `BadInput`, whose exit code promises no change: a write is printed after it is committed.
            return ClientError(
                f"cannot write the output: {error.strerror}",
                "if the command makes a change, it may have succeeded; check before you repeat it",
            )
        case OSError():
            prefix = f"{error.filename}: " if error.filename else ""
            return BadInput(f"{prefix}{error.strerror or error}")
    return None
