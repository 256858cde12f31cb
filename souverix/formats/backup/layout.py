"""Names and limits in a backup, and the reason why a file is refused."""

from __future__ import annotations

from souverix.v1.backup_pb2 import Backup

#: The only `Backup.format_version` that this build writes and reads.
FORMAT_VERSION = 1

MANIFEST = "manifest.json"
SUMS = "SHA256SUMS"

#: How the names of files end.
PLAIN, ENCRYPTED = ".tar", ".tar.age"

#: The time in their names, in UTC.
TIME_FORMAT = "%Y%m%dT%H%M%SZ"

#: Directories of the members.
FILES, LOG, BLOBS, PAYLOADS = "files/", "log/", "blobs/", "payloads/"

#: The member with the replica's configuration file.
CONFIGURATION = f"{FILES}configuration"

#: Among the files of a backup for a new replica: its membership in the replicas' own etcd cluster.
MEMBERSHIP = "log.membership"

#: Below `FILES`, only for a new replica: the roots that have succeeded the one of its token.
TRUST_BUNDLE = "trust-bundle"

#: For a new replica, if the authority's key is in a PKCS#11 token: its signature of `ORIGIN_LABEL` and the recipient's
#: public key. Otherwise the key itself proves where the backup is from.
ORIGIN_PROOF = "origin-proof"
ORIGIN_LABEL = b"souverix answer to a replica 1\0"

#: The member that says which domains own the blobs and payloads.
OWNERS = "owners"

#: Largest size of that member, in bytes: some two million records.
MAX_OWNERS_BYTES = 256 * 1024 * 1024

#: Members that are named by the SHA-256 of their content.
NAMED_BY_CONTENT = (BLOBS, PAYLOADS)

#: Largest manifest, in bytes. It grows with the number of children, whose certificates are in files.
MAX_MANIFEST_BYTES = 4 * 1024 * 1024

#: Size of the pieces in which members are read, and in which backups are encrypted.
PIECE_BYTES = 1024 * 1024


class BackupRefused(Exception):
    """The file is no intact backup, or the key does not open it. The user must take another file or key."""


class BackupEncrypted(BackupRefused):
    """The backup is encrypted, and no key was given. That does not mean that it is damaged."""


def file_name(backup: Backup, tag: str = "") -> str:
    """The name for the file of a backup. Those of one replica sort by time, which `tag` follows."""
    created = backup.create_time.ToDatetime().strftime(TIME_FORMAT)
    suffix = ENCRYPTED if backup.HasField("encryption") else PLAIN
    return f"{backup.controller}-{backup.replica}-{created}{tag}{suffix}"
