"""The reason codes that an agent reports with a command's state. See docs/reference/commands.md."""

from typing import Final

#: A script has started.
RUNNING: Final = "RUNNING"

#: The command started, but the agent or its updater service stopped before the outcome was known.
INTERRUPTED: Final = "INTERRUPTED"

#: The command was cancelled while a hook was postponing it, so the component is unchanged.
WITHDRAWN: Final = "WITHDRAWN"

#: The command was sent, but did not start. In a notice, this asks the controller to resend or cancel the command.
NOT_STARTED: Final = "NOT_STARTED"

#: The ledger has no entry for the command, but an earlier agent process may have run it.
NO_RECORD: Final = "NO_RECORD"

#: The reasons that a controller accepts with a final result.
RESULT_REASONS: Final = frozenset({INTERRUPTED, WITHDRAWN, NOT_STARTED, NO_RECORD})
