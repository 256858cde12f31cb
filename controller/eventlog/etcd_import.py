"""Imports a log into an etcd key prefix. The log cannot be opened until the import is complete.

Controllers reject a prefix that has a start key but no head key, so the start is written first and the head last.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from controller.eventlog.encoding import ChainVerifier, add_checksum, encode_commit, encode_head, encode_record
from controller.eventlog.errors import LogCorrupt, LogRequestRejected
from controller.eventlog.etcd.client import Etcd, created_at, delete_range, prefix_end, put, value_is
from controller.eventlog.etcd_layout import KeyLayout, as_log_errors
from controller.eventlog.port import MAX_COMMIT_BYTES, CommitAt, Head, StoredLog, hash_after
from souverix.etcdrpc import etcdrpc_pb2 as pb

#: Maximum number of commits per transaction. By default, etcd allows 128 operations.
BATCH_COMMITS = 120


class EtcdImporter:
    """Imports one log into etcd. All methods are safe to retry and can raise `LogError`."""

    def __init__(self, etcd: Etcd, layout: KeyLayout) -> None:
        self._etcd = etcd
        self._layout = layout

    async def copy(
        self, source: StoredLog, records: Mapping[str, bytes], token: int, report_progress: Callable[[int], None]
    ) -> Head:
        """Copies a log into etcd, verifies the copy, and returns its head.

        Args:
            source: The log to copy. It must not be written to during the copy.
            records: The leader's metadata records, by name.
            token: The source's last fencing token.
            report_progress: Called after each batch with the number of commits in the batch.

        Raises:
            LogRequestRejected: If the prefix contains a different log.
            LogCorrupt: If the copy differs from the source.
        """
        layout, claim = self._layout, source.identity.encode()
        start, head = await source.start(), await source.head()
        await self._claim(claim, start)
        # Remove any leftovers from an earlier attempt.
        await self._write(
            claim,
            delete_range(layout.commits_prefix, layout.commit_key(start.next_offset)),
            delete_range(layout.commit_key(head.next_offset), prefix_end(layout.commits_prefix)),
            delete_range(layout.records, prefix_end(layout.records)),
            put(layout.token_base, add_checksum("token base", b"%d" % token)),
        )
        for name, record in records.items():
            await self._write(claim, put(layout.records + name.encode(), encode_record(name, record)))
        copied_head = start
        while commits := await source.read(copied_head.next_offset, MAX_COMMIT_BYTES):
            for batch in _split_batches(commits):
                copied_head = await self._copy_batch(claim, copied_head, batch)
                report_progress(len(batch))
        if copied_head != head:
            raise LogCorrupt(f"the copied log does not match the source log's hash at offset {head.next_offset}")
        await self._write(claim, put(layout.incoming, claim + encode_head(head)))
        return head

    async def publish(self, source_identity: str, start: Head, head: Head) -> bool:
        """Activates a verified copy by writing its head. Returns False if no matching copy is pending."""
        layout = self._layout
        writes = [put(layout.head, encode_head(head)), delete_range(layout.incoming, b"")]
        if not start.next_offset:
            writes.append(delete_range(layout.start, b""))
        is_verified_copy = value_is(layout.incoming, source_identity.encode() + encode_head(head))
        with as_log_errors():
            return (await self._etcd.txn([created_at(layout.head, 0), is_verified_copy], writes)).succeeded

    async def _claim(self, claim: bytes, start: Head) -> None:
        """Reserves the key prefix for this import. The prefix must be empty or contain a partial copy of this log."""
        layout = self._layout
        with as_log_errors():
            await self._etcd.open()
            existing_claim = (await self._etcd.range(layout.incoming)).kvs
            conditions = [created_at(layout.head, 0)]
            if existing_claim and existing_claim[0].value.startswith(claim):
                can_claim = True
                conditions.append(value_is(layout.incoming, existing_claim[0].value))
            else:
                existing_commits = await self._etcd.range(
                    layout.commits_prefix, prefix_end(layout.commits_prefix), limit=1
                )
                can_claim = not existing_commits.kvs
                conditions += [created_at(layout.incoming, 0), created_at(layout.start, 0)]
            writes = [put(layout.incoming, claim), put(layout.start, encode_head(start))]
            if not (can_claim and (await self._etcd.txn(conditions, writes)).succeeded):
                raise LogRequestRejected(
                    f"etcd prefix {layout.prefix} already contains a different log or another copy of "
                    "this log; nothing was changed. Choose a different log.prefix"
                )

    async def _copy_batch(self, claim: bytes, previous_head: Head, batch: Sequence[CommitAt]) -> Head:
        """Writes a batch of commits, reads it back for verification, and returns the resulting head."""
        layout, chain_hash, writes = self._layout, previous_head.hash, []
        for offset, commit in batch:
            writes.append(put(layout.commit_key(offset), encode_commit(offset, chain_hash, commit)))
            chain_hash = hash_after(chain_hash, commit)
        await self._write(claim, *writes)
        first_offset, end_offset = previous_head.next_offset, previous_head.next_offset + len(batch)
        with as_log_errors():
            stored_kvs = (await self._etcd.range(layout.commit_key(first_offset), layout.commit_key(end_offset))).kvs
        verifier, head = ChainVerifier(first_offset), previous_head
        for kv in stored_kvs:
            head = head.after(verifier.verify_next(layout.parse_offset(kv.key), kv.value)[1])
        if head != Head(end_offset, chain_hash, previous_head.nonce):
            raise LogCorrupt(f"failed to verify the commits copied to etcd, starting at offset {first_offset}")
        return head

    async def _write(self, claim: bytes, *writes: pb.RequestOp) -> None:
        """Applies `writes` atomically. Raises `LogRequestRejected` if this import no longer owns the prefix."""
        layout = self._layout
        with as_log_errors():
            reply = await self._etcd.txn([created_at(layout.head, 0), value_is(layout.incoming, claim)], writes)
        if not reply.succeeded:
            raise LogRequestRejected(f"another process modified etcd prefix {layout.prefix} during the move")


def _split_batches(commits: Sequence[CommitAt]) -> Iterator[Sequence[CommitAt]]:
    return (commits[start : start + BATCH_COMMITS] for start in range(0, len(commits), BATCH_COMMITS))
