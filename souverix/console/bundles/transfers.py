"""Exports and imports that run in the background, and the store that limits their number and lifetime."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from typing import ClassVar, NamedTuple

from souverix.client import ApiError, AsyncClient, BadInput, ClientError, StatusCode
from souverix.console.bundles.spool import Spool
from souverix.console.display import humanize_message
from souverix.console.forms.action import simplify_denial
from souverix.tasks import spawn

#: Maximum number of transfers per user. At the limit, a new transfer replaces the oldest one that is not running.
MAX_TRANSFERS = 4

#: A transfer is discarded if none of its data has moved for this long.
IDLE_TTL_S = 3600.0


class Progress(NamedTuple):
    """What a transfer is doing. `total` is 0 if it is unknown."""

    activity: str
    done: int = 0
    total: int = 0


class Transfer:
    """The files of one export or import, and the RPCs that produce or consume them."""

    #: The template that shows the transfer while it is not running.
    template: ClassVar[str]

    def __init__(self, client: AsyncClient) -> None:
        self.id = secrets.token_urlsafe(16)
        self.url = f"/bundles/{self.id}"
        self.spool = Spool()
        self.progress = Progress("Starting")
        #: Why the latest step failed, or empty if it did not.
        self.error = ""
        #: When data last moved, on the event loop's clock.
        self.last_used_s = asyncio.get_running_loop().time()
        self._client = client
        self._task: asyncio.Task[None] | None = None

    @property
    def title(self) -> str:
        """The page title."""
        raise NotImplementedError

    @property
    def status(self) -> str:
        """A few words on the state, for the list of transfers."""
        raise NotImplementedError

    @property
    def is_running(self) -> bool:
        """Whether the first step has yet to finish, or a later step is running."""
        return self._task is None or not self._task.done()

    @property
    def can_discard(self) -> bool:
        """Whether the user may discard the transfer now."""
        return True

    def touch(self) -> None:
        """Postpones the expiry."""
        self.last_used_s = asyncio.get_running_loop().time()

    async def wait(self, timeout_s: float) -> None:
        """Waits for the running step, at most for `timeout_s`."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=timeout_s)

    def close(self) -> None:
        """Cancels the running step, and frees the files."""
        if self._task is not None:
            self._task.cancel()
        self.spool.close()

    def _report(self, activity: str, done: int = 0, total: int = 0) -> None:
        self.progress = Progress(activity, done, total)
        self.touch()

    def _start(self, step: Callable[[], Awaitable[None]]) -> None:
        """Runs a step in the background, so that it does not depend on the browser's connection."""

        async def run() -> None:
            try:
                await step()
            except ClientError as error:
                self.error = describe_error(error)
            except BaseException:
                # gRPC also cancels this task if it cannot read the files.
                self.error = "The operation was interrupted. It is safe to try again."
                raise

        self.error = ""
        self._report("Starting")
        self._task = spawn(run(), on_failure=None)


class _Entry(NamedTuple):
    transfer: Transfer
    session_key: str
    expiry: asyncio.TimerHandle


class TransferStore:
    """One user's transfers. Each transfer is accessible only to the browser session that created it."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    def add(self, session_key: str, transfer: Transfer) -> None:
        """Adds a transfer. Raises `BadInput` if `MAX_TRANSFERS` are running."""
        if len(self._entries) >= MAX_TRANSFERS:
            idle_transfers = [entry.transfer for entry in self._entries.values() if not entry.transfer.is_running]
            if not idle_transfers:
                raise BadInput(
                    f"you already have {MAX_TRANSFERS} exports or imports in progress",
                    "try again when one has finished",
                )
            self.discard(min(idle_transfers, key=lambda idle: idle.last_used_s))
        self._keep_unless_idle(session_key, transfer)

    def get[AnyTransfer: Transfer](self, session_key: str, transfer_id: str, kind: type[AnyTransfer]) -> AnyTransfer:
        """Returns one of a session's transfers. Raises `ApiError` with NOT_FOUND if it has none of that ID and kind."""
        for transfer in self.list_session(session_key):
            if transfer.id == transfer_id and isinstance(transfer, kind):
                return transfer
        raise ApiError(
            StatusCode.NOT_FOUND,
            "These bundle files were discarded, or belong to another session. Export or upload them again.",
            "",
            "",
        )

    def list_session(self, session_key: str) -> list[Transfer]:
        """Returns a session's transfers, oldest first."""
        return [entry.transfer for entry in self._entries.values() if entry.session_key == session_key]

    def discard(self, transfer: Transfer) -> None:
        """Removes and closes a transfer, if it is still in the store."""
        if entry := self._entries.pop(transfer.id, None):
            entry.expiry.cancel()
            transfer.close()

    def discard_session(self, session_key: str) -> None:
        """Discards all transfers of a session."""
        for transfer in self.list_session(session_key):
            self.discard(transfer)

    def _keep_unless_idle(self, session_key: str, transfer: Transfer) -> None:
        """Discards a transfer if it has expired. Otherwise, stores it and checks again when it can next expire."""
        loop = asyncio.get_running_loop()
        remaining_s = transfer.last_used_s + IDLE_TTL_S - loop.time()
        if remaining_s < 1:
            self.discard(transfer)
            return
        expiry = loop.call_later(remaining_s, self._keep_unless_idle, session_key, transfer)
        self._entries[transfer.id] = _Entry(transfer, session_key, expiry)


def describe_error(error: ClientError) -> str:
    """Formats an error and its remedy as a sentence."""
    # The remedies that the client adds to API errors are about the command line.
    next_step = "" if isinstance(error, ApiError) else error.next_step
    text = humanize_message("; ".join(filter(None, [simplify_denial(error.message), next_step])))
    return f"{capitalize_word(text).removesuffix('.')}."


def capitalize_word(text: str) -> str:
    """Capitalizes a message, unless it starts with an ID or a file name."""
    return text[0].upper() + text[1:] if text.partition(" ")[0].isalpha() else text
