"""Adds a standby replica to a controller of a fleet test, and fails over to it.

Both replicas open the same SQLite log, whose file lock elects the leader as an etcd lease would. The controller's
address is a virtual IP address, which moves to the new leader.
"""

import shutil
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from controller.eventlog.sqlite_log import SqliteLog
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import Replica
from souverix.settings.addresses import advertised_address
from tests.fleet.fleet import LOOPBACK, Controller
from tests.support.fakes.memory_channel import PORTS, MemoryLink
from tests.support.fakes.memory_replicas import MemoryReplicas

#: The virtual address that a standby advertises for each of its listeners. Ports are never reused.
_virtual_addresses: dict[str, str] = {}


def share_logs_between_replicas(patch: pytest.MonkeyPatch) -> None:
    """Makes the replica with the data directory `zone@r2` use the log in `zone`, and advertise the virtual address."""

    def open_shared_log(path: Path, fresh_identity: str) -> SqliteLog:
        first_data_dir = path.parent.with_name(path.parent.name.partition("@")[0])
        return SqliteLog(first_data_dir / path.name, fresh_identity)

    patch.setattr("controller.replica.configured_log.SqliteLog", open_shared_log)
    patch.setattr(
        "controller.config.sections.advertised_address",
        lambda address, host: advertised_address(_virtual_addresses.get(address) or address, host),
    )


def share_replica_registry(patch: pytest.MonkeyPatch) -> None:
    """Lets the replicas that start from now on see each other. They must belong to the same controller."""
    registry = MemoryReplicas()

    def create_directory(replica: Replica) -> ReplicaDirectory:
        directory = ReplicaDirectory(replica)
        patch.setattr(directory, "etcd", registry)
        return directory

    patch.setattr("controller.features.replicas.ReplicaDirectory", create_directory)


@contextmanager
def fail_over_to_standby(controller: Controller) -> Iterator[str]:
    """Starts a standby and yields its address. Leaving the block stops the leader, so that the standby takes over.

    Requires `share_logs_between_replicas`.
    """
    settings = tomllib.loads(controller.settings_file.read_text())
    replica = f"r{next(PORTS)}"
    data_dir = controller.data_dir.with_name(f"{controller.name}@{replica}")
    data_dir.mkdir()
    leader_dir = Path(settings["controller"]["data_dir"])
    # Replicas find each other through etcd to copy these.
    for name in ("keys", "archive", "values"):
        if (leader_dir / name).exists():
            shutil.copytree(leader_dir / name, data_dir / name)
    shutil.copy(leader_dir / "format", data_dir)
    listeners = {key: f"{LOOPBACK}:{next(PORTS)}" for key in ("address", "enrollment_address")}
    _virtual_addresses.update({address: settings["listen"][key] for key, address in listeners.items()})
    controller.configure(
        {"controller.replica": replica, "controller.data_dir": str(data_dir), "listen": settings["listen"] | listeners}
    )
    with controller.replace_daemon():
        controller.configure({"listen": settings["listen"]})
        yield listeners["address"]
    for key, address in listeners.items():
        MemoryLink(address, settings["listen"][key])
