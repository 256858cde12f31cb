"""The agent's exceptions, grouped by who must act, and their exit codes.

Messages are shown to the user verbatim, so they should state the cause and the fix.
"""

import sys
from collections.abc import Callable

import click

from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.trust.errors import TrustError
from souverix.trust.transient_errors import is_transient


class AgentError(Exception):
    """Base class for the agent's expected errors."""


class OperatorActionRequired(AgentError):
    """The agent cannot start or continue until an operator intervenes or a host problem clears."""


class SettingsInvalid(OperatorActionRequired):
    """A setting is missing, malformed, or not allowed."""


class StateDirUnusable(OperatorActionRequired):
    """The state directory is in use by another agent, or belongs to another node or agent version."""


class AddressUnavailable(AgentError):
    """A relay currently cannot bind its listen address."""


class StateUnavailable(AgentError):
    """Part of the agent's state is temporarily unavailable. The agent retries later."""


class DiskUnwritable(StateUnavailable):
    """The state directory's disk is full, read-only or failing. Nothing was changed."""


class CommandRejected(AgentError):
    """The node rejected a command without changing anything. The command's issuer must act."""


class ScriptInterrupted(AgentError):
    """A script may have started, but a shutdown stopped it or its outcome was lost. It is no longer running."""


class UpdateFailed(AgentError):
    """A component could not be updated to its desired state. The message describes its current state."""


class ChangeWithdrawn(AgentError):
    """A command's change was withdrawn while a hook was postponing it. The component is unchanged."""


class StepFailed(AgentError):
    """A decommissioning step failed and must be completed manually."""


class EventRejected(AgentError):
    """An event from a local process was dropped because it is invalid or exceeds a limit. Other events are
    unaffected.
    """


class EventNotAccepted(AgentError):
    """The agent rejected an event or did not respond."""


class NotAuthentic(AgentError):
    """A frame is not from the node's controller, or is out of sequence. The agent connects to the next address."""


class ReplayRejected(AgentError):
    """The controller requested a replay of reports that this node does not have. The agent reconnects."""


class SequenceReset(AgentError):
    """The controller and agent disagree on the report sequence. The agent has renumbered from 1 and must reconnect."""


def run_or_exit(action: Callable[[], None], program: str = "souverix-node") -> None:
    """Runs `action`. On failure, prints a one-line error and exits with 2 if an operator must act, otherwise with 1."""
    cause: BaseException | None = None
    try:
        action()
    except* (
        OperatorActionRequired,
        TrustError,
        AddressUnavailable,
        StateUnavailable,
        JoinRejected,
        JoinUnavailable,
        EventNotAccepted,
    ) as failures:
        # Several tasks can fail at once, in nested exception groups. Report the first error.
        cause = failures
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
    if cause is not None:
        click.echo(f"{program}: {cause}", err=True)
        is_permanent = isinstance(cause, (OperatorActionRequired, JoinRejected, TrustError)) and not is_transient(cause)
        sys.exit(2 if is_permanent else 1)
