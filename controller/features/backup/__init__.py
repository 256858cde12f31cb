"""Creates, tests and restores backups. The file format is defined in `souverix.formats.backup`."""

from functools import partial

from controller.features.backup.api import BackupMethods
from controller.features.backup.builder import BackupBuilder, BackupSources
from controller.features.backup.schedule import BackupSchedule
from controller.fleet.attention.signals import BackupSignal
from controller.rpc.host import Host
from souverix.v1 import backup_pb2


def install(host: Host) -> None:
    """Registers the backup service, and starts scheduled backups if they are configured."""
    sources = BackupSources(host.replica, host.blobs, host.payloads.store, host.config_file)
    new_backup = partial(BackupBuilder, sources)
    host.serve(backup_pb2, BackupMethods(host.replica, new_backup))
    if host.config.backup.directory:
        schedule = BackupSchedule(host.replica, new_backup)
        host.run_always(schedule)
        host.signals.provide(BackupSignal, schedule.signals)
        host.add_gauges(schedule.gauges)
