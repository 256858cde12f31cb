"""Member names, size limits and errors of the backup format."""

from souverix.v1.backup_pb2 import Backup

#: The only `Backup.format_version` that this build writes and reads.
FORMAT_VERSION = 4

MANIFEST = "manifest.json"
SUMS = "SHA256SUMS"

#: File name suffixes.
PLAIN_SUFFIX, ENCRYPTED_SUFFIX = ".tar", ".tar.age"

#: Format of the UTC timestamp in file names.
TIME_FORMAT = "%Y%m%dT%H%M%SZ"

#: Directories in the archive.
FILES, LOG, BLOBS, PAYLOADS = "files/", "log/", "blobs/", "payloads/"

#: The member that contains the replica's configuration file.
CONFIGURATION = f"{FILES}configuration"

#: In `FILES`, only for a joining replica: its membership in the managed etcd cluster.
MEMBERSHIP = "log.membership"

#: In `FILES`, only for a joining replica: the roots that succeeded the root in its join token.
TRUST_BUNDLE = "trust-bundle"

#: Only for a joining replica, if the CA key is in a PKCS#11 token: the CA's signature over `ORIGIN_LABEL` and the
#: recipient's public key. Otherwise the backup contains the CA key, which proves its origin.
ORIGIN_PROOF = "origin-proof"
ORIGIN_LABEL = b"souverix answer to a replica 1\0"

#: The member that records which domains own each blob and payload.
OWNERS = "owners"

#: Maximum size of the `OWNERS` member, enough for about two million records.
MAX_OWNERS_BYTES = 256 * 1024 * 1024

#: Members that are named by the SHA-256 of their content.
CONTENT_ADDRESSED = (BLOBS, PAYLOADS)

#: Maximum manifest size. The manifest grows with the number of child domains, because it lists their certificate files.
MAX_MANIFEST_BYTES = 4 * 1024 * 1024

#: Chunk size for reading members and encrypting backups.
CHUNK_BYTES = 1024 * 1024


class InvalidBackup(Exception):
    """The file is not an intact backup, or cannot be decrypted with the given key."""


class BackupEncrypted(InvalidBackup):
    """The backup is encrypted and no key was provided, so its integrity is unknown."""


def file_name_pattern(controller: str, replica: str) -> str:
    """Returns a glob pattern for a replica's backup file names, up to the tag. It matches no other replica's names."""
    return f"{controller}-{replica}-????????T??????Z"


def file_name(backup: Backup, tag: str = "") -> str:
    """Returns a backup's file name. `tag` follows the timestamp, so a replica's backups sort chronologically."""
    creation_time = backup.create_time.ToDatetime().strftime(TIME_FORMAT)
    suffix = ENCRYPTED_SUFFIX if backup.HasField("encryption") else PLAIN_SUFFIX
    return f"{backup.controller}-{backup.replica}-{creation_time}{tag}{suffix}"
