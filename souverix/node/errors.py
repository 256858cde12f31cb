"""The agent's exceptions, grouped by who must act, and the exit codes of its programs.

Each message names the cause and the next step, because it is shown to a person unchanged.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

import click

from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.trust.errors import TrustError
from souverix.trust.transient_errors import is_transient


class AgentError(Exception):
    """Base class of all exceptions that the agent raises on purpose."""


class OperatorActionRequired(AgentError):
    """The agent cannot start or continue until a person changes something, or a condition of the host passes."""


class SettingsInvalid(OperatorActionRequired):
    """A setting is missing, malformed, or not allowed."""


class StateDirUnusable(OperatorActionRequired):
    """The state directory cannot be used: another agent uses it, or it belongs to another node or version."""


class AddressUnavailable(AgentError):
    """A relay cannot listen on its address now."""


class StateUnavailable(AgentError):
    """Something in the state directory cannot be used now. The agent tries again later."""


class DiskUnwritable(StateUnavailable):
    """The disk of the state directory accepts no writes (full, read-only or failing). Nothing was changed."""


class CommandRefused(AgentError):
    """The node refuses a command. Its issuer must act; nothing was changed."""


class UpdateFailed(AgentError):
    """A component could not be brought to what was wanted. The text says what became of it."""


class StepFailed(AgentError):
    """A step of the node's decommissioning has failed. A person must do it."""


class EventRefused(AgentError):
    """An event of a program is invalid, or there are too many. It was not stored; others are not affected."""


class EventNotAccepted(AgentError):
    """The agent did not accept an event, or did not answer."""


class NotAuthentic(AgentError):
    """A frame does not come from the node's controller, or not at this place. The agent dials the next address."""


class ReplayRefused(AgentError):
    """The controller asks for a replay of reports that this node does not have. The agent dials again."""


class SequenceReset(AgentError):
    """The controller's count of reports contradicts ours. The numbering began again at 1; a new hello must tell it."""


def with_exit_code(action: Callable[[], None], program: str = "souverix-node") -> None:
    """Runs `action`. If it fails, prints the cause in one line, and exits: with 2 if only a person can help, or 1."""
    cause: BaseException | None = None
    try:
        action()
    except* (
        OperatorActionRequired,
        TrustError,
        AddressUnavailable,
        StateUnavailable,
        JoinRefused,
        JoinUnavailable,
        EventNotAccepted,
    ) as failures:
        # Several tasks may fail together, each in a group of its own.
        cause = failures
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
    if cause is not None:
        click.echo(f"{program}: {cause}", err=True)
        is_final = isinstance(
            cause, (OperatorActionRequired, JoinRefused, TrustError)
        ) and not is_transient(cause)
        sys.exit(2 if is_final else 1)
