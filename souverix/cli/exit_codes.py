"""The exit codes of `souverixctl`."""

from enum import IntEnum
from typing import Self


class ExitCode(IntEnum):
    """An exit code and its meaning. Keep in sync with docs/use/cli.md."""

    meaning: str

    def __new__(cls, code: int, meaning: str) -> Self:
        """Creates a member whose integer value is `code`."""
        member = int.__new__(cls, code)
        member._value_, member.meaning = code, meaning
        return member

    OK = 0, "success"
    FAILED = 1, "general failure, or a command failed on a target node"
    USAGE = 2, "invalid input; nothing was changed"
    NOT_FOUND = 3, "resource not found"
    CONFLICT = 4, "conflict: resource already exists, etag mismatch, or failed precondition"
    DENIED = 5, "authentication failed or permission denied"
    UNAVAILABLE = (6, "controller unreachable or overloaded, link down, or write outcome unknown")
    TIMEOUT = 7, "timed out; a write may still have been applied"
    NOT_INTACT = 8, "integrity verification failed"
    DIFFERENT = 9, "the live configuration differs from the files"
    INCOMPLETE = 10, "audit entries were lost in a restore"
    STOPPED = 11, "a rollout or job is paused, aborted, blocked or expired"
    MANUAL_CHANGE = 12, "`apply` kept a manual change, and applied everything else"
    QUEUED = 13, "a command is queued for air-gapped nodes, and succeeded on all others"
    HIDDEN = 14, "the resources match the files, but their values are hidden or held on some nodes"
    INTERRUPTED = 130, "interrupted"
