"""The event log's key layout in etcd, and the mapping from etcd errors to log errors."""

from collections.abc import Iterator
from contextlib import contextmanager

from controller.eventlog.errors import LogCorrupt, LogReplaced, LogRequestRejected, LogUnavailable
from controller.eventlog.etcd.errors import ClusterMismatch, EtcdError, EtcdRequestRejected


class KeyLayout:
    """The etcd keys of one log. Offsets are encoded as 16 hex digits, so that keys sort by offset."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        #: Attached to the leader's lease. The fencing token is this key's create_revision plus the token base.
        self.leadership = f"{prefix}/leadership".encode()
        #: The last fencing token of the previous store. Exists only if the log was moved here.
        self.token_base = f"{prefix}/token-base".encode()
        #: The identity of the source store while a log is being imported.
        self.incoming = f"{prefix}/incoming".encode()
        #: The position after the last commit.
        self.head = f"{prefix}/head".encode()
        #: The position of the first commit in etcd. Absent if the log has never been trimmed.
        self.start = f"{prefix}/start".encode()
        #: Prefix for each replica's archived offset.
        self.archived_prefix = f"{prefix}/archived/".encode()
        #: Prefix for the metadata records that a leader stores for its successors.
        self.records = f"{prefix}/records/".encode()
        #: Prefix for each replica's addresses.
        self.replicas = f"{prefix}/replicas/".encode()
        #: Prefix for the replicas' liveness keys, which are attached to leases.
        self.alive = f"{prefix}/alive/".encode()
        #: Prefix for the commits.
        self.commits_prefix = f"{prefix}/log/".encode()

    def commit_key(self, offset: int) -> bytes:
        """Return the key of the commit at an offset."""
        return b"%s%016x" % (self.commits_prefix, offset)

    def incarnation_key(self, cluster_id: int) -> bytes:
        """Return the key that stores the highest incarnation number announced after a restore into this cluster."""
        return f"{self.prefix}/incarnation/{cluster_id:016x}".encode()

    def parse_offset(self, key: bytes) -> int:
        """Parse the offset from a commit key. Raises LogCorrupt."""
        digits = key[len(self.commits_prefix) :]
        try:
            offset = int(digits, 16)
        except ValueError:
            offset = -1
        if offset < 0 or b"%016x" % offset != digits or not key.startswith(self.commits_prefix):
            raise LogCorrupt(f"unexpected etcd key {key!r} in the log's commit range; delete the key")
        return offset


@contextmanager
def as_log_errors() -> Iterator[None]:
    """Translate permanent etcd errors to LogRequestRejected, and all others to LogUnavailable.

    Do not use this for writes whose outcome matters. Such writes must resolve an unknown outcome themselves.
    """
    try:
        yield
    except EtcdRequestRejected as error:
        raise LogRequestRejected(str(error)) from error
    except ClusterMismatch as error:
        raise LogReplaced(str(error)) from error
    except EtcdError as error:
        raise LogUnavailable(str(error)) from error
