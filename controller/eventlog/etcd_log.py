"""The etcd implementation of the event log.

Every append and trim is a single transaction that is conditional on the fencing token. An unknown outcome is resolved
before the method returns. This module does not cache any etcd data.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from pathlib import Path

from controller.eventlog.disk import disk_unwritable_reason
from controller.eventlog.embedded_etcd import QUOTA_BYTES
from controller.eventlog.encoding import (
    add_checksum,
    damaged_log,
    decode_head,
    decode_record,
    encode_commit,
    encode_head,
    encode_record,
    extract_previous_hash,
    verify_checksum,
)
from controller.eventlog.errors import (
    CommitTooLarge,
    Fenced,
    HeadMoved,
    LogCorrupt,
    LogReplaced,
    LogRequestRejected,
    LogUnavailable,
    OutcomeUnknown,
)
from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd, created_at, delete_range, get, prefix_end, put, value_is
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import (
    QUOTA_EXCEEDED_HINT,
    AccessDenied,
    Compacted,
    EtcdError,
    EtcdRequestRejected,
    SpaceExceeded,
)
from controller.eventlog.etcd.errors import OutcomeUnknown as EtcdOutcomeUnknown
from controller.eventlog.etcd_import import EtcdImporter
from controller.eventlog.etcd_layout import KeyLayout, as_log_errors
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
    ReclaimResult,
    StoreUsage,
)
from souverix.etcdrpc import etcdrpc_pb2 as pb

RESOLVE_TIMEOUT_S = 20.0
"""Timeout for determining the outcome of an append. It is several times a typical lease TTL, so by the time it expires,
this replica is no longer the leader and only its successor needs to know the outcome.
"""

EMBEDDED_MIN_FREE_BYTES = 66 * 1024 * 1024
"""Minimum free disk space for embedded etcd, which exits if it cannot preallocate a 64 MB write-ahead log file."""

COMPACT_TIMEOUT_S = 300.0
"""Timeout for compaction. etcd pauses for 10 ms after each batch, so a million small keys take over a minute."""
DEFRAG_TIMEOUT_S = 10.0
"""Timeout for defragmentation, several times the expected duration for MAX_DEFRAG_IN_USE_BYTES."""
MAX_DEFRAG_IN_USE_BYTES = 384 * 1024 * 1024
"""Defragment only if at most this much data is in use. That takes about 2 s, well below the lease TTL."""
MIN_DEFRAG_FREE_BYTES = 64 * 1024 * 1024
"""Defragment only if it frees at least this much space. A smaller amount would soon be reused anyway."""
MIN_DEFRAG_FREE_FRACTION = 0.5
"""Defragment only if at least this fraction of the file is free, so that it frees more data than it rewrites."""
METRICS_INTERVAL_S = 30.0
"""Minimum interval between reads of etcd's metrics, which cost far more than the Status RPC."""


class EtcdLog:
    """A controller's event log, stored under a key prefix in an etcd cluster.

    `own_directory` is the data directory if etcd is embedded. An embedded etcd serves only this log, so it can be
    blocked for maintenance. Writes are rejected while its disk is nearly full, because etcd crashes on a full disk.
    """

    def __init__(self, access: EtcdAccess, prefix: str, *, own_directory: Path | None = None) -> None:
        with as_log_errors():
            self._etcd = Etcd(access)
        self._embedded_data_dir = own_directory
        self._layout = KeyLayout(prefix.rstrip("/"))
        self._reader = CommitReader(self._etcd, self._layout)
        self.replicas = EtcdReplicas(self._etcd, self._layout)
        self.importer = EtcdImporter(self._etcd, self._layout)
        #: Keeps fencing tokens increasing after the log moves to a new store, because agents reject lower tokens.
        self._token_base = 0
        self._metrics_status: pb.StatusResponse | None = None
        self._next_metrics_read_s = 0.0

    @property
    def identity(self) -> str:
        """The etcd cluster ID. Available once the log is open."""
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

        Raises `LogCorrupt` if the prefix contains commits but no head, and `LogUnavailable` during an import.
        """
        encoded_head = encode_head(head)
        key, commits = self._layout.head, self._layout.commits_prefix
        with as_log_errors():
            await self._etcd.open()
            existing_head = await self._etcd.range(key)
            if existing_head.kvs:
                base = (await self._etcd.range(self._layout.token_base)).kvs
                self._token_base = int(verify_checksum("token base", base[0].value)) if base else 0
                return decode_head(existing_head.kvs[0].value)
            if (await self._etcd.range(self._layout.incoming)).kvs:
                raise LogUnavailable(
                    f"a log is being moved to {self._layout.prefix}; if the move was interrupted, run "
                    "`souverix-controller move-log` again"
                )
            orphans = await self._etcd.range(commits, prefix_end(commits), limit=1)
            start = await self._etcd.range(self._layout.start)
            if orphans.kvs or start.kvs:
                raise LogCorrupt(
                    f"etcd prefix {self._layout.prefix} contains a log, but its head key "
                    f"{key.decode()} is missing; restore the head, or choose an empty prefix"
                )
            # If the outcome is unknown, the next call to `open` resolves it.
            writes = [put(key, encoded_head)]
            if head.next_offset:
                writes.append(put(self._layout.start, encoded_head))
            conditions = [created_at(key, 0), created_at(self._layout.incoming, 0)]
            reply = await self._etcd.txn(conditions, writes)
        return decode_head(encoded_head) if reply.succeeded else await self.create(head)

    async def close(self) -> None:
        """Implements Log.close."""
        await self._reader.close()
        await self._etcd.close()

    async def head(self) -> Head:
        """Implements Log.head. Raises `LogReplaced` if the head is missing or the cluster ID has changed."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.head)
        if not reply.kvs:
            raise LogReplaced(f"the log's head key {self._layout.head.decode()} is missing from etcd")
        return decode_head(reply.kvs[0].value)

    async def append(self, leadership: Leadership, expected: Head, commit: bytes) -> Head:
        """Implements Log.append. Raises `CommitTooLarge` above `MAX_COMMIT_BYTES`."""
        if len(commit) > MAX_COMMIT_BYTES:
            raise CommitTooLarge(f"commit is too large ({len(commit)} bytes, limit {MAX_COMMIT_BYTES})")
        new_head = expected.after(commit)
        key = self._layout.commit_key(expected.next_offset)
        encoded_commit = encode_commit(expected.next_offset, expected.hash, commit)
        conditions = [self._leadership_condition(leadership), value_is(self._layout.head, encode_head(expected))]
        success_ops = [put(key, encoded_commit), put(self._layout.head, encode_head(new_head))]
        failure_ops = [get(key), get(self._layout.leadership), get(self._layout.head)]
        reply = await self._propose_until_resolved(conditions, success_ops, failure_ops)
        if not reply.succeeded:
            self._raise_unless_stored(reply, leadership, expected, encoded_commit)
        self._reader.record_append(expected.next_offset, len(commit))
        return new_head

    async def _propose_until_resolved(
        self, compare: list[pb.Compare], success_ops: list[pb.RequestOp], failure_ops: list[pb.RequestOp]
    ) -> pb.TxnResponse:
        """Retry the same transaction until an attempt gets a response.

        The comparisons allow at most one attempt to succeed. After any response, earlier attempts can no longer be
        applied, because either the head has moved or leadership has been lost.
        """
        self._check_disk_space()
        deadline_s = time.monotonic() + RESOLVE_TIMEOUT_S
        backoff = RetryBackoff()
        last_error: EtcdError | None = None
        while True:
            try:
                return await self._etcd.txn(compare, success_ops, failure_ops)
            except EtcdOutcomeUnknown as error:
                last_error = error
            except SpaceExceeded as error:
                if (
                    last_error is None
                    and (is_committed := await self._is_committed(success_ops[0].request_put)) is not None
                ):
                    if is_committed:
                        return pb.TxnResponse(succeeded=True)
                    raise LogUnavailable(str(error)) from error
                last_error = error
            except EtcdError as error:
                if last_error is None:
                    is_rejected = isinstance(error, EtcdRequestRejected)
                    raise (LogRequestRejected if is_rejected else LogUnavailable)(str(error)) from error
                last_error = error
            delay_s = backoff.next_s()
            if time.monotonic() + delay_s >= deadline_s:
                raise OutcomeUnknown(
                    f"no response from etcd for {RESOLVE_TIMEOUT_S:.0f} s; last error: {last_error}"
                ) from last_error
            await asyncio.sleep(delay_s)

    def _check_disk_space(self) -> None:
        directory = self._embedded_data_dir
        if directory is not None and (reason := disk_unwritable_reason(directory, EMBEDDED_MIN_FREE_BYTES)):
            raise LogUnavailable(f"{directory}: {reason}")

    async def _is_committed(self, request: pb.PutRequest) -> bool | None:
        """Return whether a write was stored even though etcd returned an error, or None if that is unknown."""
        try:
            kvs = (await self._etcd.range(request.key)).kvs
        except EtcdError:
            return None
        return bool(kvs) and kvs[0].value == request.value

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
            raise IndexError(f"offset {offset} is beyond the end of the log ({head.next_offset})")
        with as_log_errors():
            reply = await self._etcd.range(self._layout.commit_key(offset))
            if reply.kvs:
                return extract_previous_hash(offset, reply.kvs[0].value)
            await self._reader.require_not_trimmed(offset)
        raise damaged_log(f"commit {offset} is missing")

    async def start(self) -> Head:
        """Implements StoredLog.start."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.start)
        if reply.kvs:
            return decode_head(reply.kvs[0].value)
        return Head(0, EMPTY_HASH, (await self.head()).nonce)

    async def trim(self, leadership: Leadership, expected_head: Head, start: Head) -> None:
        """Implements StoredLog.trim. Raises `HeadMoved` if the log does not start at `expected_head`."""
        key, encoded_head = self._layout.start, encode_head(start)
        is_first_trim = expected_head.next_offset == 0
        conditions = [
            self._leadership_condition(leadership),
            created_at(key, 0) if is_first_trim else value_is(key, encode_head(expected_head)),
        ]
        delete_commits = delete_range(self._layout.commits_prefix, self._layout.commit_key(start.next_offset))
        failure_ops = [get(key), get(self._layout.leadership)]
        reply = await self._propose_until_resolved(conditions, [put(key, encoded_head), delete_commits], failure_ops)
        if reply.succeeded:
            return
        kvs, leader_kvs = (response.response_range.kvs for response in reply.responses)
        if kvs and kvs[0].value == encoded_head:
            return
        self._check_leadership(leader_kvs, leadership)
        start_offset = decode_head(kvs[0].value).next_offset if kvs else 0
        raise HeadMoved(f"the log starts at offset {start_offset}, expected {expected_head.next_offset}")

    async def reclaim(self) -> ReclaimResult:
        """Implements StoredLog.reclaim. Does nothing on an external cluster, which its operator maintains.

        Compaction makes the pages of deleted keys reusable, but only defragmentation shrinks the file. The member
        serves no requests while it defragments. The duration depends on the data in use: measured times were 0.7 s for
        130 MB and 5.3 s for 1.7 GB.
        """
        if self._embedded_data_dir is None:
            return ReclaimResult(0, 0.0)
        self._check_disk_space()
        with as_log_errors():
            start = (await self._etcd.range(self._layout.start)).kvs
            if not start:
                return ReclaimResult(0, 0.0)
            # Another replica, or etcd itself, may have compacted further already.
            with suppress(Compacted):
                # The start key was written by the trim transaction, so its revision is that of the deletions.
                await self._etcd.compact(start[0].mod_revision, COMPACT_TIMEOUT_S)
            space_before = await self.space()
            should_defragment = (
                space_before.free_bytes
                >= max(MIN_DEFRAG_FREE_BYTES, MIN_DEFRAG_FREE_FRACTION * space_before.file_bytes)
                and space_before.file_bytes - space_before.free_bytes <= MAX_DEFRAG_IN_USE_BYTES
            )
            if not should_defragment:
                return ReclaimResult(0, 0.0)
            started_s = time.monotonic()
            await self._etcd.defragment(DEFRAG_TIMEOUT_S)
            stalled_s = time.monotonic() - started_s
        space_after = await self.space()
        return ReclaimResult(max(0, space_before.file_bytes - space_after.file_bytes), stalled_s)

    async def space(self) -> StoreUsage:
        """Implements StoredLog.space for the connected member."""
        with as_log_errors():
            status = await self._read_status()
        is_full = any("alarm:NOSPACE" in problem for problem in status.errors)
        free_bytes = max(0, status.dbSize - status.dbSizeInUse)
        reason = f"the etcd storage quota is exceeded: {QUOTA_EXCEEDED_HINT}" if is_full else ""
        quota_bytes = QUOTA_BYTES if self._embedded_data_dir else status.dbSizeQuota
        return StoreUsage(
            status.dbSize,
            free_bytes,
            reason,
            quota_bytes if quota_bytes > 0 else None,
            is_quota_unknown=quota_bytes == 0,
        )

    async def _read_status(self) -> pb.StatusResponse:
        """Read the member's status, or else its sizes. Raises AccessDenied if neither can be read."""
        try:
            return await self._etcd.status()
        except AccessDenied:
            if time.monotonic() >= self._next_metrics_read_s:
                self._metrics_status = await self._etcd.read_sizes_from_metrics()
                self._next_metrics_read_s = time.monotonic() + METRICS_INTERVAL_S
            if self._metrics_status is None:
                raise
            return self._metrics_status

    async def publish_archived_offset(self, replica: str, offset: int) -> None:
        """Implements StoredLog.publish_archived_offset."""
        self._check_disk_space()
        with as_log_errors():
            await self._etcd.put(
                self._layout.archived_prefix + replica.encode(), add_checksum("archived offset", b"%d" % offset)
            )

    async def archived_offsets(self) -> dict[str, int]:
        """Implements StoredLog.archived_offsets."""
        prefix = self._layout.archived_prefix
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix))
        return {kv.key[len(prefix) :].decode(): int(verify_checksum("archived offset", kv.value)) for kv in reply.kvs}

    async def put_record(self, leadership: Leadership, name: str, record: bytes) -> None:
        """Implements Log.put_record."""
        self._check_disk_space()
        leader_key = self._layout.leadership
        with as_log_errors():
            reply = await self._etcd.txn(
                [self._leadership_condition(leadership)],
                [put(self._layout.records + name.encode(), encode_record(name, record))],
                [get(leader_key)],
            )
        if not reply.succeeded:
            self._check_leadership(reply.responses[0].response_range.kvs, leadership)

    async def get_record(self, name: str) -> bytes:
        """Implements Log.get_record."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.records + name.encode())
        return decode_record(name, reply.kvs[0].value) if reply.kvs else b""

    async def records(self) -> dict[str, bytes]:
        """Implements StoredLog.records."""
        prefix = self._layout.records
        with as_log_errors():
            reply = await self._etcd.range(prefix, prefix_end(prefix))
        stored = {kv.key[len(prefix) :].decode(errors="replace"): kv.value for kv in reply.kvs}
        return {name: decode_record(name, value) for name, value in stored.items()}

    async def drop_cache(self) -> None:
        """Implements StoredLog.drop_cache."""
        await self._reader.close()

    def follow(self, first_offset: int) -> AsyncGenerator[list[CommitAt]]:
        """Implements Log.follow."""
        return self._reader.follow(first_offset)

    async def campaign(self, candidate_id: str, ttl_s: float) -> LeadershipLease:
        """Implements Log.campaign."""
        with as_log_errors():
            return await campaign(self._etcd, self._layout.leadership, candidate_id, ttl_s, self._token_base)

    async def current_leader(self) -> str | None:
        """Implements Log.current_leader."""
        with as_log_errors():
            reply = await self._etcd.range(self._layout.leadership)
        return reply.kvs[0].value.decode() if reply.kvs else None

    async def get_token_floor(self) -> int:
        """Return a lower bound for the fencing tokens of the current and all future leaders. Raises `LogError`.

        The bound decreases only when etcd is restored from a snapshot.
        """
        with as_log_errors():
            reply = await self._etcd.range(self._layout.leadership)
        revision = reply.kvs[0].create_revision if reply.kvs else reply.header.revision
        return self._token_base + revision

    def _leadership_condition(self, leadership: Leadership) -> pb.Compare:
        # Avoid revision 0, which would match when there is no leader.
        return created_at(self._layout.leadership, (leadership.token - self._token_base) or -1)

    def _raise_unless_stored(
        self, reply: pb.TxnResponse, leadership: Leadership, expected_head: Head, encoded_commit: bytes
    ) -> None:
        """Raise the error for a failed append transaction, unless an earlier attempt already stored the commit."""
        kvs, leader_kvs, head = (response.response_range.kvs for response in reply.responses)
        if kvs and kvs[0].value == encoded_commit:
            return
        self._check_leadership(leader_kvs, leadership)
        if not head:
            raise LogCorrupt("the log's head key is missing from etcd")
        actual_head = decode_head(head[0].value)
        if actual_head.nonce != expected_head.nonce:
            raise LogCorrupt("the log was replaced after it was opened (nonce mismatch)")
        raise HeadMoved(f"the log ends at offset {actual_head.next_offset}, expected {expected_head.next_offset}")

    def _check_leadership(self, leader_kvs: Sequence[pb.KeyValue], leadership: Leadership) -> None:
        if not leader_kvs or self._token_base + leader_kvs[0].create_revision != leadership.token:
            leader_status = (
                f"the current leader is {leader_kvs[0].value.decode()}"
                if leader_kvs
                else "there is currently no leader"
            )
            raise Fenced(f"leadership lost (fencing token {leadership.token}); {leader_status}")
