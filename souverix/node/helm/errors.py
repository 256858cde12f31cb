"""Failures of the updater, with the exit codes that report them."""

import os


class UpdaterError(Exception):
    """A verb failed. The message is sent to the controller, so it must not contain secrets."""

    exit_code = 1


class Unavailable(UpdaterError):
    """The verb may succeed later."""

    exit_code = os.EX_TEMPFAIL


class Rejected(UpdaterError):
    """The release cannot be installed in this cluster with these values."""

    exit_code = os.EX_NOPERM


class CommandFailed(UpdaterError):
    """A tool failed. Only the message is masked: `stderr` and `stdout` can contain secrets."""

    def __init__(self, message: str, stderr: str, stdout: str) -> None:
        super().__init__(message)
        self.stderr = stderr
        self.stdout = stdout

    @property
    def is_forbidden(self) -> bool:
        """Whether RBAC or an admission controller denied the request."""
        return "(Forbidden)" in self.stderr or " is forbidden: " in self.stderr

    @property
    def is_unknown_kind(self) -> bool:
        """Whether the cluster does not serve an object's kind."""
        return "no matches for kind" in self.stderr
