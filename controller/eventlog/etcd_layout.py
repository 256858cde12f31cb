"""The log's keys in etcd, and the translation of etcd's errors into errors of the log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from controller.eventlog.errors import LogCorrupt, LogRefused, LogReplaced, LogUnavailable
from controller.eventlog.etcd.errors import EtcdError, EtcdRefused, OtherCluster


class Layout:
    """Keys below one prefix. Offsets have 16 hex digits, so that keys sort by offset."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        #: Bound to the leader's lease; its create_revision, added to the base, is the fencing token.
        self.leadership = f"{prefix}/leadership".encode()
        #: The last fencing token of the store from which the log has moved here; absent if it has not.
        self.token_base = f"{prefix}/token-base".encode()
        #: Names the store from which a log is being copied here.
        self.incoming = f"{prefix}/incoming".encode()
        #: Where the log ends.
        self.head = f"{prefix}/head".encode()
        #: Where etcd's part of the log begins; absent if that is the first commit.
        self.start = f"{prefix}/start".encode()
        #: Prefix of the keys that tell how far each replica has archived the log.
        self.archived = f"{prefix}/archived/".encode()
        #: Prefix of the records that leaders leave to their successors.
        self.records = f"{prefix}/records/".encode()
        #: Prefix of the keys that tell where each replica is reached.
        self.replicas = f"{prefix}/replicas/".encode()
        #: Prefix of the leased keys of the replicas that are up.
        self.alive = f"{prefix}/alive/".encode()
        #: Prefix of all commits.
        self.commits = f"{prefix}/log/".encode()

    def commit(self, offset: int) -> bytes:
        """Return the key of the commit at an offset."""
        return b"%s%016x" % (self.commits, offset)

    def incarnation(self, cluster_id: int) -> bytes:
        """Return the key of the highest incarnation that a replica has chosen after a restore into this cluster."""
        return f"{self.prefix}/incarnation/{cluster_id:016x}".encode()

    def offset_of(self, key: bytes) -> int:
        """Return the offset of a commit's key. Raises LogCorrupt."""
        digits = key[len(self.commits) :]
        try:
            offset = int(digits, 16)
        except ValueError:
            offset = -1
        if offset < 0 or b"%016x" % offset != digits or not key.startswith(self.commits):
            raise LogCorrupt(f"{key!r} does not belong among the commits; remove it")
        return offset


@contextmanager
def as_log_errors() -> Iterator[None]:
    """Translate etcd's errors: permanent refusals to LogRefused, all others to LogUnavailable.

    Do not use this for writes whose outcome matters: they must resolve an unknown outcome themselves.
    """
    try:
        yield
    except EtcdRefused as error:
        raise LogRefused(str(error)) from error
    except OtherCluster as error:
        raise LogReplaced(str(error)) from error
    except EtcdError as error:
        raise LogUnavailable(str(error)) from error
