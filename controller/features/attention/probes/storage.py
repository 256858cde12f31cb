"""Detects low storage, a damaged log, failed or overdue backups, and content that is missing from replicas."""

import contextlib
import math
from collections.abc import Iterator
from typing import NamedTuple

from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.disk import get_disk_space
from controller.eventlog.port import StoreUsage
from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import ProbeContext, probe
from controller.fleet.attention.rules import Severity
from controller.fleet.attention.signals import BackupSignal, ContentReplicationSignal
from souverix.v1 import attention_pb2

DISK_FULL = AttentionKind(
    attention_pb2.ATTENTION_KIND_DISK_FULL,
    weight=20,
    title="{id} is running out of storage",
    group_title="{count} controller disks or data stores in {domain} are running out of space",
    group_next_step="federation status",
    has_start_time=False,
    from_log=False,
)

#: A disk is almost full when its free space is below both this fraction and `LOW_FREE_BYTES`.
LOW_FREE_FRACTION = 0.1
LOW_FREE_BYTES = 1024**3

#: Fraction of the event log's size limit or etcd's quota at which a warning is raised.
LOG_WARNING_FRACTION = 0.8

_STATUS_COMMAND = "souverixctl federation status"


class DiskSignal(NamedTuple):
    """Free space in the data directory, and the reasons (if any) why the disk or the log store is rejecting writes."""

    free_bytes: int
    total_bytes: int
    disk_error: str = ""
    log_error: str = ""
    #: Fraction of the event log's size limit in use, or 0 if there is no limit.
    log_used_fraction: float = 0.0


@probe()
def probe_disk(context: ProbeContext) -> Iterator[Condition]:
    """Checks the free space in the data directory and in the event log's store."""
    storage = context.replica.log_storage
    store = storage.store if storage else None
    log_status = (store.unwritable_reason if store else "", storage.used_fraction if storage else 0.0)
    if store is not None:
        assumed_quota_gib = context.replica.config.log.assumed_quota_gib
        yield from check_quota(context.controller, context.domain, store, assumed_quota_gib, context.now_ms)
    elif storage is not None:
        message = (
            "the size of the etcd database is unknown, so it can reach its quota without a warning; serve /metrics on "
            "etcd's client port, or let this controller's etcd user read the member's status"
        )
        subject = f"controllers/{context.controller}/etcd"
        yield Condition(DISK_FULL, context.domain, subject, Severity.LOW, context.now_ms, message, _STATUS_COMMAND)
    with contextlib.suppress(OSError):
        space = get_disk_space(context.replica.config.controller.data_dir)
        disk = DiskSignal(space.free_bytes, space.total_bytes, space.unwritable_reason(), *log_status)
        yield from check_disk(context.controller, context.domain, disk, context.now_ms)


def check_quota(
    controller: str, domain: str, store: StoreUsage, assumed_gib: float, now_ms: int
) -> Iterator[Condition]:
    """Yields a warning if etcd is close to its quota but still accepts writes.

    `assumed_gib` is used as the quota if etcd does not report one.
    """
    quota_bytes = assumed_gib * 1024**3 if store.is_quota_unknown else store.quota_bytes
    if store.unwritable_reason or quota_bytes is None:
        return
    if (used_fraction := store.file_bytes / quota_bytes) >= LOG_WARNING_FRACTION:
        quota = (
            f"an assumed quota of {assumed_gib:g} GiB (set log.assumed_quota_gib if etcd's quota differs)"
            if store.is_quota_unknown
            else "its quota and will reject writes at 100%"
        )
        message = (
            f"the etcd database has reached {10 * int(10 * used_fraction)}% of {quota}; check that "
            "auto-compaction is enabled and defragment every member, or raise the quota"
        )
        subject = f"controllers/{controller}/etcd"
        yield Condition(DISK_FULL, domain, subject, Severity.HIGH, now_ms, message, _STATUS_COMMAND)


def check_disk(controller: str, domain: str, disk: DiskSignal, now_ms: int) -> Iterator[Condition]:
    """Yields conditions if the data directory or the event log is full or almost full.

    Args:
        controller: This controller's ID, used in the items' subjects.
        domain: This controller's domain.
        disk: The measured disk and log usage.
    """
    kind, subject, severity = DISK_FULL, f"controllers/{controller}", Severity.CRITICAL
    if disk.disk_error:
        message = f"cannot write to the data directory: {disk.disk_error}"
        yield Condition(kind, domain, subject, severity, now_ms, message, _STATUS_COMMAND, is_about_host=True)
    elif disk.free_bytes < min(LOW_FREE_FRACTION * disk.total_bytes, LOW_FREE_BYTES):
        # Round to a whole percentage, so that small changes do not update the item.
        free_text = f"{100 * disk.free_bytes // max(1, disk.total_bytes) + 1}% free space"
        message = f"the data directory has less than {free_text}; free up disk space before writes start to fail"
        yield Condition(kind, domain, subject, Severity.HIGH, now_ms, message, _STATUS_COMMAND, is_about_host=True)
    if disk.log_error:
        message = f"cannot write to the event log: {disk.log_error}"
        yield Condition(kind, domain, f"{subject}/log", severity, now_ms, message, _STATUS_COMMAND)
    elif disk.log_used_fraction >= LOG_WARNING_FRACTION:
        message = (
            f"the event log uses at least {10 * int(10 * disk.log_used_fraction)}% of history.max_gib, so "
            "history retention is reduced; reports are rejected at 95%, and all writes at 100%"
        )
        severity = Severity.CRITICAL if disk.log_used_fraction >= 1 else Severity.HIGH
        yield Condition(kind, domain, f"{subject}/log", severity, now_ms, message, _STATUS_COMMAND)


LOG_DAMAGED = AttentionKind(
    attention_pb2.ATTENTION_KIND_LOG_DAMAGED,
    weight=25,
    title="The event log of {id} is damaged",
    group_title="{count} controllers in {domain} have a damaged event log",
    group_next_step="get attention --kind log-damaged --domain {domain}",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_log_damage(context: ProbeContext) -> Iterator[Condition]:
    """Reports the damage that this replica has found while reading its event log or archive."""
    log = context.replica.log
    if isinstance(log, ArchivedLog) and log.damage:
        yield Condition(
            LOG_DAMAGED,
            context.domain,
            f"controllers/{context.controller}",
            Severity.CRITICAL,
            context.now_ms,
            f"replica {context.replica.config.controller.replica} cannot read its whole event log: "
            f"{log.damage}. Replace a damaged archive segment or etcd member; otherwise, restore a "
            "backup. Then verify the log to close this item",
            "souverixctl audit verify",
            is_about_host=True,
        )


BACKUP_OVERDUE = AttentionKind(
    attention_pb2.ATTENTION_KIND_BACKUP_OVERDUE,
    weight=15,
    title="A backup of {id} has failed or is overdue",
    group_title="{count} controllers have no recent backup in {domain}",
    group_next_step="get attention --kind backup-overdue --domain {domain}",
    has_start_time=False,
    from_log=False,
)

#: Grace period for a backup and its test restore to finish before the backup is overdue, in seconds.
BACKUP_GRACE_PERIOD_S = 6 * 3600.0


@probe()
def probe_backups(context: ProbeContext) -> Iterator[Condition]:
    """Checks the scheduled backups, if there is a schedule."""
    for backups in context.signals.read(BackupSignal):
        yield from check_backups(context.controller, context.domain, backups, context.now_ms)


def check_backups(controller: str, domain: str, backups: BackupSignal, now_ms: int) -> Iterator[Condition]:
    """Yields a condition if the last backup failed or the next backup is overdue.

    Args:
        controller: This controller's ID, which becomes the item's subject.
        domain: This controller's domain.
        backups: The time of the latest backup, the backup interval and the latest error.
    """
    last_backup_s, interval_s, problem = backups
    message = f"the last backup failed: {problem}" if problem else ""
    due_s = last_backup_s + interval_s if last_backup_s is not None else math.inf
    if not problem and now_ms / 1000 > due_s + BACKUP_GRACE_PERIOD_S:
        message = "the scheduled backup is several hours overdue; search the controller's logs for `backup`"
    if message:
        subject = f"controllers/{controller}"
        next_step = "souverixctl backup create"
        yield Condition(BACKUP_OVERDUE, domain, subject, Severity.HIGH, now_ms, message, next_step)


COPIES_MISSING = AttentionKind(
    attention_pb2.ATTENTION_KIND_COPIES_MISSING,
    weight=15,
    title="A replica of {id} may be missing data",
    group_title="{count} replicas in {domain} may be missing blobs or payloads",
    group_next_step="get replicas",
    has_start_time=False,
    from_log=False,
)


@probe()
def probe_copies(context: ProbeContext) -> Iterator[Condition]:
    """Reports replicas that could not take over from this replica without losing content."""
    own_replica = context.replica.config.controller.replica
    for replica, reason in context.signals.read(ContentReplicationSignal):
        yield Condition(
            COPIES_MISSING,
            context.domain,
            f"controllers/{context.controller}/replicas/{replica}",
            Severity.HIGH,
            context.now_ms,
            f"replica {replica} may be missing blobs or payloads that are stored on {own_replica}: {reason}",
            "souverixctl get replicas",
        )
