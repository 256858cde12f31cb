"""Copies a log into a prefix of etcd, where nobody can open it until it is complete.

A prefix that has a start but no head is refused by every release. So the start is written first, and the head last.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from controller.eventlog.encoding import Chain, encode_commit, encode_head
from controller.eventlog.errors import LogCorrupt, LogRefused
from controller.eventlog.etcd.client import (
    Etcd,
    created_at,
    delete_range,
    prefix_end,
    put,
    value_is,
)
from controller.eventlog.etcd_layout import Layout, as_log_errors
from controller.eventlog.port import MAX_COMMIT_BYTES, CommitAt, Head, StoredLog, hash_after
from souverix.etcdrpc import etcdrpc_pb2 as pb

#: Most commits in one transaction. By default, etcd allows 128 operations.
BATCH_COMMITS = 120


class EtcdImport:
    """The import of one log. Its methods raise `LogError`, and may be repeated."""

    def __init__(self, etcd: Etcd, layout: Layout) -> None:
        self._etcd = etcd
        self._layout = layout

    async def copy(
        self,
        source: StoredLog,
        records: Mapping[str, bytes],
        token: int,
        progress: Callable[[int], None],
    ) -> Head:
        """Copies a log that nobody writes, and verifies the copy. Returns its head.

        `token` is the last fencing token of the source. `progress` is called with numbers of commits. Raises
        `LogRefused` if the prefix has another log, and `LogCorrupt` if the copy differs.
        """
        layout, claim = self._layout, source.identity.encode()
        start, head = await source.start(), await source.head()
        await self._claim(claim, start)
        # An earlier attempt may have copied other parts.
        await self._write(
            claim,
            delete_range(layout.commits, layout.commit(start.next_offset)),
            delete_range(layout.commit(head.next_offset), prefix_end(layout.commits)),
            delete_range(layout.records, prefix_end(layout.records)),
            put(layout.token_base, b"%d" % token),
        )
        for name, record in records.items():
            await self._write(claim, put(layout.records + name.encode(), record))
        copied = start
        while commits := await source.read(copied.next_offset, MAX_COMMIT_BYTES):
            for batch in _batches(commits):
                copied = await self._copy_batch(claim, copied, batch)
                progress(len(batch))
        if copied != head:
            raise LogCorrupt(f"the copy does not come to the log's hash at {head.next_offset}")
        await self._write(claim, put(layout.incoming, claim + encode_head(head)))
        return head

    async def publish(self, source_identity: str, start: Head, head: Head) -> bool:
        """Makes a verified copy the log of the prefix. Returns False if no such copy waits."""
        layout = self._layout
        writes = [put(layout.head, encode_head(head)), delete_range(layout.incoming, b"")]
        if not start.next_offset:
            writes.append(delete_range(layout.start, b""))
        verified = value_is(layout.incoming, source_identity.encode() + encode_head(head))
        with as_log_errors():
            return (await self._etcd.txn([created_at(layout.head, 0), verified], writes)).succeeded

    async def _claim(self, claim: bytes, start: Head) -> None:
        """Takes the prefix, if it is empty or has an unfinished copy of the same store."""
        layout = self._layout
        with as_log_errors():
            await self._etcd.open()
            earlier = (await self._etcd.range(layout.incoming)).kvs
            free = [created_at(layout.head, 0)]
            if earlier and earlier[0].value.startswith(claim):
                is_ours = True
                free.append(value_is(layout.incoming, earlier[0].value))
            else:
                found = await self._etcd.range(layout.commits, prefix_end(layout.commits), limit=1)
                is_ours = not found.kvs
                free += [created_at(layout.incoming, 0), created_at(layout.start, 0)]
            writes = [put(layout.incoming, claim), put(layout.start, encode_head(start))]
            if not (is_ours and (await self._etcd.txn(free, writes)).succeeded):
                raise LogRefused(
                    f"{layout.prefix} in etcd holds another log, or another copy of this one; nothing was changed. "
                    "Choose another log.prefix"
                )

    async def _copy_batch(self, claim: bytes, before: Head, batch: Sequence[CommitAt]) -> Head:
        """Writes commits, and reads them back. Returns the head that follows from what was read."""
        layout, chain_hash, writes = self._layout, before.hash, []
        for offset, commit in batch:
            writes.append(put(layout.commit(offset), encode_commit(chain_hash, commit)))
            chain_hash = hash_after(chain_hash, commit)
        await self._write(claim, *writes)
        first, end = before.next_offset, before.next_offset + len(batch)
        with as_log_errors():
            stored = (await self._etcd.range(layout.commit(first), layout.commit(end))).kvs
        chain, head = Chain(first), before
        for each in stored:
            head = head.after(chain.take(layout.offset_of(each.key), each.value)[1])
        if head != Head(end, chain_hash, before.nonce):
            raise LogCorrupt(f"etcd returns other commits than it was given, from {first} on")
        return head

    async def _write(self, claim: bytes, *writes: pb.RequestOp) -> None:
        """Raises `LogRefused` if the prefix is not ours any more."""
        layout = self._layout
        with as_log_errors():
            reply = await self._etcd.txn(
                [created_at(layout.head, 0), value_is(layout.incoming, claim)], writes
            )
        if not reply.succeeded:
            raise LogRefused(f"somebody else has changed {layout.prefix} in etcd during the move")


def _batches(commits: Sequence[CommitAt]) -> Iterator[Sequence[CommitAt]]:
    return (commits[at : at + BATCH_COMMITS] for at in range(0, len(commits), BATCH_COMMITS))
