"""The event log in etcd.

Each append and each trim is one transaction, which checks the leadership. An unknown outcome is resolved before the
caller gets an answer. Nothing that is stored in etcd is cached here.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from pathlib import Path

from controller.eventlog.disk import refusal_at
from controller.eventlog.embedded_etcd import QUOTA_BYTES
from controller.eventlog.encoding import decode_head, encode_commit, encode_head, hash_before_in
from controller.eventlog.errors import (
    CommitTooLarge,
    Fenced,
    HeadMoved,
    LogCorrupt,
    LogRefused,
    LogReplaced,
    LogUnavailable,
    OutcomeUnknown,
)
from controller.eventlog.etcd.access import Access
from controller.eventlog.etcd.client import (
    Etcd,
    created_at,
    delete_range,
    get,
    prefix_end,
    put,
    value_is,
)
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import (
    MAKE_ROOM,
    Compacted,
    EtcdError,
    EtcdRefused,
    SpaceExceeded,
)
from controller.eventlog.etcd.errors import OutcomeUnknown as AnswerLost
from controller.eventlog.etcd_import import EtcdImport
from controller.eventlog.etcd_layout import Layout, as_log_errors
from controller.eventlog.etcd_leadership import campaign
from controller.eventlog.etcd_reader import CommitReader
from controller.eventlog.etcd_replicas import EtcdReplicas
from controller.eventlog.port import (
    EMPTY_HASH,
    MAX_COMMIT_BYTES,
    CommitAt,
    Head,
    Leadership,
    LeadershipLease,
    Reclaimed,
    Space,
)
from souverix.etcdrpc import etcdrpc_pb2 as pb

RESOLVE_TIMEOUT_S = 20.0
"""Time limit for finding out the outcome of an append. It is several times a common lease: after that, this replica is
no longer leader, and only its successor needs the answer.
"""

EMBEDDED_MIN_FREE_BYTES = 66 * 1024 * 1024
"""Minimum free disk space for an embedded etcd: it allocates files of 64 MB for its write-ahead log, and exits if it
cannot.
"""

COMPACT_TIMEOUT_S = 60.0
"""Time limit for etcd to drop its history. It does so in steps, beside its other work, at some 50,000 keys a second."""
REWRITE_TIMEOUT_S = 10.0
"""Time limit for a rewrite: many times longer than MAX_REWRITTEN_BYTES should take."""
MAX_REWRITTEN_BYTES = 384 * 1024 * 1024
"""Maximum space in use for a rewrite: it takes some 2 s at the measured speed, far less than a lease."""
MIN_FREE_BYTES = 64 * 1024 * 1024
"""Minimum free space for a rewrite: less would soon be used again."""
MIN_FREE_SHARE = 0.5
"""Minimum free share of the file for a rewrite: it should free more than it writes."""


class EtcdLog:
    """One controller's log below one key prefix of an etcd cluster.

    `own_directory` is the data directory of an embedded etcd, which serves only this log. It may therefore be blocked
    for maintenance. It gets no writes while its disk is nearly full, because a full disk would end it.
    """

    def __init__(self, access: Access, prefix: str, *, own_directory: Path | None = None) -> None:
        with as_log_errors():
            self._etcd = Etcd(access)
        self._own_directory = own_directory
        self._layout = Layout(prefix.rstrip("/"))
        self._reader = CommitReader(self._etcd, self._layout)
        self.replicas = EtcdReplicas(self._etcd, self._layout)
        self.importer = EtcdImport(self._etcd, self._layout)
        #: Agents refuse a token below one that they have seen, also in the store from which the log has moved here.
        self._token_base = 0

    @property
    def identity(self) -> str:
        """The etcd cluster's id; known once opened."""
        return f"{self._etcd.cluster_id:016x}"

    async def exists(self) -> bool:
        """Implements Log.exists."""
        with as_log_errors():
            await self._etcd.open()
            return bool((await self._etcd.range(self._layout.head)).kvs)

    async def open(self, fresh_nonce: bytes) -> Head:
        """Implements Log.open."""
        return await self.create(Head(0, EMPTY_HASH, fresh_nonce))

    async def create(self, head: Head) -> Head:
        """Implements StoredLog.create.

        Raises `LogCorrupt` if the prefix holds commits but no head, and `LogUnavailable` while a log moves there.
        """
        encoded_head = encode_head(head)
        key, commits = self._layout.head, self._layout.commits
        with as_log_errors():
            await self._etcd.open()
            present = await self._etcd.range(key)
            if present.kvs:
                base = (await self._etcd.range(self._layout.token_base)).kvs
                self._token_base = int(base[0].value) if base else 0
                return decode_head(present.kvs[0].value)
            if (await self._etcd.range(self._layout.incoming)).kvs:
                raise LogUnavailable(
                    f"a log is being moved to {self._layout.prefix}; if that was interrupted, run "
                    "`souverix-controller move-log` again"
                )
            orphans = await self._etcd.range(commits, prefix_end(commits), limit=1)
            start = await self._etcd.range(self._layout.start)
            if orphans.kvs or start.kvs:
                raise LogCorrupt(
                    f"there is a log below {self._layout.prefix} but no {key.decode()}; "
                    "restore the head, or choose an empty prefix"
                )
            # If the outcome stays unknown, the next call of `open` finds out.
            written = [put(key, encoded_head)]
            if head.next_offset:
                written.append(put(self._layout.start, encoded_head))
            free = [created_at(key, 0), created_at(self._layout.incoming, 0)]
            reply = await self._etcd.txn(free, written)
        return decode_head(encoded_head) if reply.succeeded else await self.create(head)

    async def close(self) -> None:
        """Implements Log.close."""
        await self._reader.close()
        await self._etcd.close()

    async def head(self) -> Head:
        """Implements Log.head. Raises `LogReplaced` if the head is missing, or another cluster answers."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.head)
        if not reply.kvs:
            raise LogReplaced(f"{self._layout.head.decode()} is gone")
        return decode_head(reply.kvs[0].value)

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Implements Log.append. Raises `CommitTooLarge` above `MAX_COMMIT_BYTES`."""
        if len(commit) > MAX_COMMIT_BYTES:
            raise CommitTooLarge(
                f"a commit of {len(commit)} bytes exceeds {MAX_COMMIT_BYTES}; split it"
            )
        appended = expected.after(commit)
        key = self._layout.commit(expected.next_offset)
        stored = encode_commit(expected.hash, commit)
        compare = [
            self._holds(leadership),
            value_is(self._layout.head, encode_head(expected)),
        ]
        success = [put(key, stored), put(self._layout.head, encode_head(appended))]
        failure = [get(key), get(self._layout.leadership), get(self._layout.head)]
        reply = await self._propose_until_answered(compare, success, failure)
        if not reply.succeeded:
            self._check_refusal(reply, leadership, expected, stored)
        self._reader.appended(expected.next_offset, len(commit))
        return appended

    async def _propose_until_answered(
        self,
        compare: list[pb.Compare],
        success: list[pb.RequestOp],
        failure: list[pb.RequestOp],
    ) -> pb.TxnResponse:
        """Send the identical transaction until one attempt is answered.

        Its conditions allow at most one attempt to succeed. Once one attempt is answered, no earlier one can still take
        effect: the head has moved, or the leadership has ended.
        """
        self._check_disk_space()
        deadline_s = time.monotonic() + RESOLVE_TIMEOUT_S
        backoff = RetryBackoff()
        last_error: EtcdError | None = None
        while True:
            try:
                return await self._etcd.txn(compare, success, failure)
            except AnswerLost as error:
                last_error = error
            except SpaceExceeded as error:
                if (
                    last_error is None
                    and (is_committed := await self._is_committed(success[0].request_put))
                    is not None
                ):
                    if is_committed:
                        return pb.TxnResponse(succeeded=True)
                    raise LogUnavailable(str(error)) from error
                last_error = error
            except EtcdError as error:
                if last_error is None:
                    refused = isinstance(error, EtcdRefused)
                    raise (LogRefused if refused else LogUnavailable)(str(error)) from error
                last_error = error
            pause_s = backoff.next_s()
            if time.monotonic() + pause_s >= deadline_s:
                raise OutcomeUnknown(
                    f"no answer for {RESOLVE_TIMEOUT_S:.0f} s, last: {last_error}"
                ) from last_error
            await asyncio.sleep(pause_s)

    def _check_disk_space(self) -> None:
        directory = self._own_directory
        if directory is not None and (refusal := refusal_at(directory, EMBEDDED_MIN_FREE_BYTES)):
            raise LogUnavailable(f"{directory}: {refusal}")

    async def _is_committed(self, written: pb.PutRequest) -> bool | None:
        """Return whether a write that etcd answered with an error is stored all the same; None if unknown."""
        try:
            kvs = (await self._etcd.range(written.key)).kvs
        except EtcdError:
            return None
        return bool(kvs) and kvs[0].value == written.value

    async def read(self, first_offset: int, max_bytes: int) -> list[CommitAt]:
        """Implements Log.read."""
        with as_log_errors():
            return await self._reader.read(first_offset, max_bytes)

    async def hash_before(self, offset: int) -> bytes:
        """Implements Log.hash_before.

        Raises `IndexError` beyond the head, and `LogCorrupt` if the commit is missing.
        """
        # Read the head first: a commit appended between the two reads must not look like a missing one.
        head = await self.head()
        if offset == head.next_offset:
            return head.hash
        if offset > head.next_offset:
            raise IndexError(f"the log ends at {head.next_offset}, before {offset}")
        with as_log_errors():
            reply = await self._etcd.range(self._layout.commit(offset))
            if reply.kvs:
                return hash_before_in(reply.kvs[0].value)
            await self._reader.refuse_trimmed(offset)
        raise LogCorrupt(f"commit {offset} is missing")

    async def start(self) -> Head:
        """Implements StoredLog.start."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.start)
        if reply.kvs:
            return decode_head(reply.kvs[0].value)
        return Head(0, EMPTY_HASH, (await self.head()).nonce)

    async def trim(self, leadership: Leadership, expected: Head, start: Head) -> None:
        """Implements StoredLog.trim. Raises `HeadMoved` if the log does not start at `expected`."""
        key, encoded_head = self._layout.start, encode_head(start)
        untrimmed = expected.next_offset == 0
        compare = [
            self._holds(leadership),
            created_at(key, 0) if untrimmed else value_is(key, encode_head(expected)),
        ]
        dropped = delete_range(self._layout.commits, self._layout.commit(start.next_offset))
        failure = [get(key), get(self._layout.leadership)]
        reply = await self._propose_until_answered(
            compare, [put(key, encoded_head), dropped], failure
        )
        if reply.succeeded:
            return
        kvs, leader = (response.response_range.kvs for response in reply.responses)
        if kvs and kvs[0].value == encoded_head:
            return
        self._check_leadership(leader, leadership)
        start_offset = decode_head(kvs[0].value).next_offset if kvs else 0
        raise HeadMoved(f"the log starts at {start_offset}, not at {expected.next_offset}")

    async def reclaim(self) -> Reclaimed:
        """Implements StoredLog.reclaim. Does nothing on an external cluster, which its operator maintains.

        Deleted keys stay in etcd's history until it is compacted. Their pages can then be reused, but the file keeps
        its size. Only a rewrite (defragmentation) makes it smaller, and the member answers no calls meanwhile. The time
        depends on the space in use: 0.7 s were measured with 130 MB in use, 5.3 s with 1.7 GB.
        """
        if self._own_directory is None:
            return Reclaimed(0, 0.0)
        self._check_disk_space()
        with as_log_errors():
            start = (await self._etcd.range(self._layout.start)).kvs
            if not start:
                return Reclaimed(0, 0.0)
            # Another replica, or etcd itself, may have compacted further already.
            with suppress(Compacted):
                # The transaction that dropped the commits also wrote the start, so they share its revision.
                await self._etcd.compact(start[0].mod_revision, COMPACT_TIMEOUT_S)
            before = await self.space()
            is_worth_it = (
                before.free_bytes >= max(MIN_FREE_BYTES, MIN_FREE_SHARE * before.file_bytes)
                and before.file_bytes - before.free_bytes <= MAX_REWRITTEN_BYTES
            )
            if not is_worth_it:
                return Reclaimed(0, 0.0)
            began_s = time.monotonic()
            await self._etcd.defragment(REWRITE_TIMEOUT_S)
            stalled_s = time.monotonic() - began_s
        after = await self.space()
        return Reclaimed(max(0, before.file_bytes - after.file_bytes), stalled_s)

    async def space(self) -> Space:
        """Implements StoredLog.space, for the member that answers."""
        with as_log_errors():
            status = await self._etcd.status()
        full = any("alarm:NOSPACE" in problem for problem in status.errors)
        free_bytes = max(0, status.dbSize - status.dbSizeInUse)
        refusal = f"its etcd has no room: {MAKE_ROOM}" if full else ""
        quota_bytes = QUOTA_BYTES if self._own_directory else status.dbSizeQuota
        return Space(
            status.dbSize,
            free_bytes,
            refusal,
            quota_bytes if quota_bytes > 0 else None,
            is_quota_unknown=quota_bytes == 0,
        )

    async def note_archived(self, replica: str, offset: int) -> None:
        """Implements StoredLog.note_archived."""
        self._check_disk_space()
        with as_log_errors():
            await self._etcd.put(self._layout.archived + replica.encode(), b"%d" % offset)

    async def archived(self) -> dict[str, int]:
        """Implements StoredLog.archived."""
        prefix = self._layout.archived
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix))
        return {kv.key[len(prefix) :].decode(): int(kv.value) for kv in reply.kvs}

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        """Implements Log.put_record."""
        self._check_disk_space()
        leader = self._layout.leadership
        with as_log_errors():
            reply = await self._etcd.txn(
                [self._holds(leadership)],
                [put(self._layout.records + name.encode(), record)],
                [get(leader)],
            )
        if not reply.succeeded:
            self._check_leadership(reply.responses[0].response_range.kvs, leadership)

    async def get_record(self, name: str) -> bytes:
        """Implements Log.get_record."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.records + name.encode())
        return reply.kvs[0].value if reply.kvs else b""

    async def records(self) -> dict[str, bytes]:
        """Implements StoredLog.records."""
        prefix = self._layout.records
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix))
        return {kv.key[len(prefix) :].decode(): kv.value for kv in reply.kvs}

    def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt], None]:
        """Implements Log.follow."""
        return self._reader.follow(first_offset)

    async def campaign(self, candidate: str, ttl_s: float) -> LeadershipLease:
        """Implements Log.campaign."""
        with as_log_errors():
            return await campaign(
                self._etcd, self._layout.leadership, candidate, ttl_s, self._token_base
            )

    async def current_leader(self) -> str | None:
        """Implements Log.current_leader."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.leadership)
        return reply.kvs[0].value.decode() if reply.kvs else None

    async def token_floor(self) -> int:
        """Return a lower bound for the fencing tokens of the current and all future leaders. Raises `LogError`.

        Only a restore decreases it.
        """
        with as_log_errors():
            reply = await self._etcd.range(self._layout.leadership)
        revision = reply.kvs[0].create_revision if reply.kvs else reply.header.revision
        return self._token_base + revision

    def _holds(self, leadership: Leadership) -> pb.Compare:
        # Revision 0 would be the condition that nobody is leader.
        return created_at(self._layout.leadership, (leadership.token - self._token_base) or -1)

    def _check_refusal(
        self, reply: pb.TxnResponse, leadership: Leadership, expected: Head, stored: bytes
    ) -> None:
        """Return if the commit is stored because an earlier attempt succeeded. Otherwise raise the reason."""
        kvs, leader, head = (response.response_range.kvs for response in reply.responses)
        if kvs and kvs[0].value == stored:
            return
        self._check_leadership(leader, leadership)
        if not head:
            raise LogCorrupt("the log's head is gone")
        actual = decode_head(head[0].value)
        if actual.nonce != expected.nonce:
            raise LogCorrupt("this is another log than the one opened: its nonce differs")
        raise HeadMoved(f"the log ends at {actual.next_offset}, not at {expected.next_offset}")

    def _check_leadership(self, leader: Sequence[pb.KeyValue], leadership: Leadership) -> None:
        if not leader or self._token_base + leader[0].create_revision != leadership.token:
            holder = f"{leader[0].value.decode()} is" if leader else "nobody is"
            raise Fenced(f"leadership {leadership.token} has ended; {holder} leader now")
