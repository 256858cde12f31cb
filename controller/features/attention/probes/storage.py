"""Full disks, and backups and copies that are missing."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import NamedTuple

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
    title="{id} is short of storage",
    group="{count} disks and stores of controllers are full in {domain}",
    group_step="federation status",
    dated=False,
    from_log=False,
)

#: A disk is almost full when less than this share is free. A disk with more than AMPLE_BYTES free never counts.
LOW_SHARE = 0.1
AMPLE_BYTES = 1024**3

#: Share of the log's disk limit, or of etcd's quota, from which on it is an item.
LOG_NOTICE_SHARE = 0.8

_STATUS = "souverixctl federation status"


class DiskSignal(NamedTuple):
    """Free space on the disk of a controller's data, and why the disk or the log's store accepts no writes."""

    free_bytes: int
    total_bytes: int
    disk_refusal: str = ""
    log_refusal: str = ""
    #: How much of its disk limit the log uses; 0 without a limit.
    log_share: float = 0.0


@probe()
def probe_disk(context: ProbeContext) -> Iterator[Condition]:
    """Measures the disk of the data directory, and the store of the log."""
    storage = context.replica.log_storage
    store = storage.store if storage else None
    log = (store.refusal if store else "", storage.used_share if storage else 0.0)
    if store is not None:
        assumed_gib = context.replica.config.log.assumed_quota_gib
        yield from check_quota(
            context.controller, context.domain, store, assumed_gib, context.now_ms
        )
    with contextlib.suppress(OSError):
        space = get_disk_space(context.replica.config.controller.data_dir)
        disk = DiskSignal(space.free_bytes, space.total_bytes, space.refusal(), *log)
        yield from check_disk(context.controller, context.domain, disk, context.now_ms)


def check_quota(
    controller: str, domain: str, store: StoreUsage, assumed_gib: float, now_ms: int
) -> Iterator[Condition]:
    """Yields a warning while etcd still accepts writes, but is close to its quota, or else to `assumed_gib`."""
    quota_bytes = assumed_gib * 1024**3 if store.is_quota_unknown else store.quota_bytes
    if store.refusal or quota_bytes is None:
        return
    if (share := store.file_bytes / quota_bytes) >= LOG_NOTICE_SHARE:
        quota = (
            f"an assumed quota of {assumed_gib:g} GiB (set log.assumed_quota_gib if etcd's quota differs)"
            if store.is_quota_unknown
            else "the quota, and will reject writes at 100 %"
        )
        message = (
            f"its etcd database has reached {10 * int(10 * share)} % of {quota}: "
            "check that auto-compaction is enabled and defragment every member, or raise the quota"
        )
        subject = f"controllers/{controller}/etcd"
        yield Condition(DISK_FULL, domain, subject, Severity.HIGH, now_ms, message, _STATUS)


def check_disk(controller: str, domain: str, disk: DiskSignal, now_ms: int) -> Iterator[Condition]:
    """Yields what is full, or almost full."""
    kind, subject, severity = DISK_FULL, f"controllers/{controller}", Severity.CRITICAL
    if disk.disk_refusal:
        message = f"its data directory takes no writes: {disk.disk_refusal}"
        yield Condition(kind, domain, subject, severity, now_ms, message, _STATUS)
    elif disk.free_bytes < min(LOW_SHARE * disk.total_bytes, AMPLE_BYTES):
        # Whole percents, so that small changes do not update the item.
        free_text = f"{100 * disk.free_bytes // max(1, disk.total_bytes) + 1} % left"
        message = f"the disk of its data directory has less than {free_text}: make room before writes are refused"
        yield Condition(kind, domain, subject, Severity.HIGH, now_ms, message, _STATUS)
    if disk.log_refusal:
        message = f"its event log takes no writes: {disk.log_refusal}"
        yield Condition(kind, domain, f"{subject}/log", severity, now_ms, message, _STATUS)
    elif disk.log_share >= LOG_NOTICE_SHARE:
        message = (
            f"its event log uses {10 * int(10 * disk.log_share)} % of history.max_gib or more: history is kept for a "
            "shorter time; reports are refused at 95 %, and all writes at 100 %"
        )
        severity = Severity.CRITICAL if disk.log_share >= 1 else Severity.HIGH
        yield Condition(kind, domain, f"{subject}/log", severity, now_ms, message, _STATUS)


BACKUP_OVERDUE = AttentionKind(
    attention_pb2.ATTENTION_KIND_BACKUP_OVERDUE,
    weight=15,
    title="A backup of {id} has failed or is overdue",
    group="{count} controllers have no recent backup in {domain}",
    group_step="get attention --kind backup-overdue --domain {domain}",
    dated=False,
    from_log=False,
)

#: Time in seconds that a backup and its trial may take. Until then, the next one is not overdue.
BACKUP_TAKES_S = 6 * 3600.0


@probe()
def probe_backups(context: ProbeContext) -> Iterator[Condition]:
    """Checks the scheduled backups, if there is a schedule."""
    for backups in context.signals.read(BackupSignal):
        yield from check_backups(context.controller, context.domain, backups, context.now_ms)


def check_backups(
    controller: str, domain: str, backups: BackupSignal, now_ms: int
) -> Iterator[Condition]:
    """Yields that the last backup failed, or that none was made for long."""
    newest_s, interval_s, problem = backups
    message = f"its last backup failed: {problem}" if problem else ""
    due_s = newest_s + interval_s if newest_s is not None else math.inf
    if not problem and now_ms / 1000 > due_s + BACKUP_TAKES_S:
        message = "its next backup has been due for hours: look for `backup` in its log"
    if message:
        subject = f"controllers/{controller}"
        step = "souverixctl backup create"
        yield Condition(BACKUP_OVERDUE, domain, subject, Severity.HIGH, now_ms, message, step)


COPIES_MISSING = AttentionKind(
    attention_pb2.ATTENTION_KIND_COPIES_MISSING,
    weight=15,
    title="A replica of {id} may lack data",
    group="{count} replicas may lack blobs or payloads in {domain}",
    group_step="get replicas",
    dated=False,
    from_log=False,
)


@probe()
def probe_copies(context: ProbeContext) -> Iterator[Condition]:
    """Yields the replicas that could not replace this one without a loss."""
    own = context.replica.config.controller.replica
    for replica, reason in context.signals.read(ContentReplicationSignal):
        yield Condition(
            COPIES_MISSING,
            context.domain,
            f"controllers/{context.controller}/replicas/{replica}",
            Severity.HIGH,
            context.now_ms,
            f"replica {replica} may lack blobs or payloads that {own} has: {reason}",
            "souverixctl get replicas",
        )
