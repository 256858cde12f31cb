"""The exit codes of the program."""

from __future__ import annotations

from enum import IntEnum
from typing import Self


class ExitCode(IntEnum):
    """The exit codes of the program, with their meanings. docs/how-to/use-the-command-line.md has the same list."""

    meaning: str

    def __new__(cls, code: int, meaning: str) -> Self:
        """Makes a member, which is the number."""
        member = int.__new__(cls, code)
        member._value_, member.meaning = code, meaning
        return member

    OK = 0, "done"
    FAILED = 1, "failed, or a target of a command did not succeed"
    USAGE = 2, "the input is not valid; nothing was changed"
    NOT_FOUND = 3, "the controller does not know it"
    CONFLICT = 4, "conflict: it already exists, has another etag, or a precondition is not met"
    DENIED = 5, "not allowed"
    UNAVAILABLE = (
        6,
        "no controller answered, it is overloaded, a link is down, or a write's outcome is unknown",
    )
    TIMEOUT = 7, "not finished in time; a write may still have been carried out"
    NOT_INTACT = 8, "verification found an error"
    DIFFERENT = 9, "the fleet differs from the files"
    INCOMPLETE = 10, "audit entries were lost in a restore"
    STOPPED = 11, "a rollout is paused or aborted"
    INTERRUPTED = 130, "interrupted"
