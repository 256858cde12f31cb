"""Tracks changes that trigger an extra backup: membership changes, revocations and new keys."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from controller.replica.replica import Replica
from federation.events import aspects
from federation.events.identifiers import Aspect, Key, StreamId
from federation.state.applied import AppliedCommit, listens_to

#: The aspects that determine whom a controller trusts, mapped to the collections that contain them.
MEMBERSHIP_ASPECTS: Final[dict[Aspect, str]] = {
    aspects.KEY_GRANT: "controllers",
    aspects.KEY_RETIREMENT: "controllers",
    aspects.STREAM_REVOKED: "controllers",
    aspects.RETIREMENT: "domains",
    aspects.CERTIFICATE_AUTHORITY: "domains",
    aspects.DOMAIN_MOVE: "moves",
    aspects.REVOCATION: "revocations",
}


class UnsavedChanges:
    """Tracks whether a replica has membership or key changes that are not in its latest backup."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._domain = replica.config.controller.domain
        #: Time of the oldest unsaved change in monotonic seconds, or None if all changes are backed up.
        self._since_s: float | None = None
        self._changed = asyncio.Event()

    @contextmanager
    def track(self) -> Iterator[None]:
        """Records new changes for the duration of the `with` block."""
        with self._replica.changes.listen(self._on_commit), self._replica.keys.listen(self._on_new_keys):
            yield

    async def load(self, backup_s: float) -> None:
        """Scans for changes made since `backup_s` (seconds since the epoch), so that a restart does not forget them."""
        for changed_ms in self._change_times_ms():
            if changed_ms >= backup_s * 1000:
                age_s = max(0.0, time.time() - changed_ms / 1000)
                self._record_change(time.monotonic() - age_s)
            await asyncio.sleep(0)

    async def wait_for_change(self) -> float:
        """Waits until there are unsaved changes, and returns the time of the oldest, in monotonic seconds."""
        while self._since_s is None:
            self._changed.clear()
            await self._changed.wait()
        return self._since_s

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Marks existing changes as saved if the enclosed backup succeeds.

        Changes made during the backup remain unsaved.
        """
        since_s, self._since_s = self._since_s, None
        try:
            yield
        except Exception:
            if since_s is not None:
                self._record_change(since_s)
            raise

    def _change_times_ms(self) -> Iterator[int]:
        """Yields the times of key and membership changes in this controller's subtree."""
        state = self._replica.state
        if self._backups_have_keys:
            yield self._replica.keys.store.shared.version
        for aspect, collection in MEMBERSHIP_ASPECTS.items():
            for domain, subject in list(state.iter_subjects_in_all_domains(collection)):
                if state.authority.is_within(domain, self._domain):
                    for write in state.siblings(Key(domain, subject, aspect)):
                        stream = state.streams[StreamId(domain, write.origin, aspect.lane)]
                        yield stream.index.commit_time_ms(write.sequence) or 0

    @property
    def _backups_have_keys(self) -> bool:
        return bool(self._replica.config.backup.encrypt_to)

    @listens_to(*MEMBERSHIP_ASPECTS)
    def _on_commit(self, applied: AppliedCommit) -> None:
        for key in applied.select_keys(*MEMBERSHIP_ASPECTS):
            if self._replica.state.authority.is_within(key.domain, self._domain):
                self._record_change(time.monotonic())

    def _on_new_keys(self) -> None:
        if self._backups_have_keys:
            self._record_change(time.monotonic())

    def _record_change(self, changed_s: float) -> None:
        self._since_s = changed_s if self._since_s is None else min(self._since_s, changed_s)
        self._changed.set()
