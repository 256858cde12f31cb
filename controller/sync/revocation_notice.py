"""Remembers that the parent has rejected this controller as revoked or replaced.

A revoked controller receives no more events, so that rejection is the only way for it to learn of its revocation. The
notice is a metadata record, which survives restarts and failovers. It ends when the parent accepts a session again, as
it does after the revocation has been voided.

A controller that is only partitioned has no notice, and can still admit and replace children.
"""

from controller.eventlog.port import Log
from controller.replica.replica import Replica
from federation.errors import WrongState
from federation.state.lockout import LOCKOUT_SUFFIX
from souverix.trust.errors import Reason

RECORD_NAME = "revocation-notice"

#: Longer messages are truncated, because the parent can send any string.
MAX_NOTICE_CHARS = 512


class RevokedByParent(WrongState):
    """The parent no longer trusts this controller, so a grant from it would have no effect upstream."""

    reason = "CONTROLLER_REVOKED"


def is_revocation(reason: str, message: str) -> bool:
    """Returns whether an RPC error rejects this controller as a whole, and not just one replica's certificate."""
    return reason == Reason.WITHDRAWN or (reason == Reason.REVOKED and message.endswith(LOCKOUT_SUFFIX))


async def read_notice(log: Log) -> str:
    """Returns the parent's rejection, or an empty string if there is none. Raises `LogError`."""
    return (await log.get_record(RECORD_NAME)).decode(errors="replace")


def format_replace_command(replica: Replica) -> str:
    """Returns the command with which the parent starts the replacement of this controller."""
    domain = replica.config.controller.domain
    record = replica.state.authority.records.get(domain)
    return f"souverixctl create token {record.parent if record else 'PARENT'} --child {domain} --replace --reason TEXT"


async def require_not_revoked(replica: Replica) -> None:
    """Raises `RevokedByParent` if this controller knows that it cannot admit a child. Can also raise `LogError`."""
    if replica.config.parent is not None and (notice := await read_notice(replica.log)):
        raise RevokedByParent(
            f"{replica.config.controller.id} cannot admit or replace a controller, because its parent rejects it: "
            f"{notice}",
            next_step=f"replace this controller first, starting at its parent: {format_replace_command(replica)}",
        )
