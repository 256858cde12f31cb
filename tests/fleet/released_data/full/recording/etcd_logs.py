"""Installs a controller on each kind of etcd, with one node each.

global ── east: moved from SQLite to the external etcd, with the standby east-r2
          ├─ harbor: on a managed etcd from the start, and restored into it
          └─ quarry: moved from SQLite to a managed etcd cluster
"""

from tests.fleet.fleet import LOOPBACK, RECONNECT_TIME_S, Controller
from tests.fleet.released_data.full.federation import Federation
from tests.fleet.released_data.full.recording.history import archive_log
from tests.fleet.replication import create_policy

#: etcd expires a lease in real time, while keep-alives are sent in virtual time, which a slow machine delays.
_LONG_LEASE = {"log.lease_ttl_s": 3600}


def install(federation: Federation, etcd_endpoint: str) -> None:
    fleet = federation.fleet
    east = federation.add_controller("east", "global", level="regional")
    federation.add_node("east-1", "east")
    create_policy(east, "east/before-the-move")
    archive_log(federation, east, prunes=True)
    _move_log(federation, east, {"log.kind": "etcd", "log.endpoints": [etcd_endpoint]})

    harbor = federation.controllers["harbor"] = Controller(fleet, "harbor", east)
    harbor.install("join", east.create_token("--child", "harbor"), log="etcd")
    # `join` has stored the path of this machine's etcd.
    fleet.launch(harbor, _LONG_LEASE | {"log.etcd_binary": "etcd"})
    federation.add_node("harbor-1", "harbor")
    harbor.restore(harbor.back_up())
    federation.wait(RECONNECT_TIME_S)

    quarry = federation.add_controller("quarry", "east")
    federation.add_node("quarry-1", "quarry")
    _move_log(federation, quarry, {}, "--member-port=7445")

    archive_log(federation, east, prunes=False)
    standby = federation.controllers["east-r2"] = Controller(fleet, "east", federation.root, host="east-r2")
    standby.run(
        *("join", east.create_token("--replica", "r2"), f"--config-dir={standby.directory}"),
        *(f"--data-root={standby.data_dir.parent}", f"--backup-dir={standby.directory / 'backups'}"),
        *(f"--host={LOOPBACK}", f"--port={standby.address.rpartition(':')[2]}"),
        f"--enrollment-port={standby.enrollment_address.rpartition(':')[2]}",
    )
    fleet.launch(standby, {"backup.directory": ""})
    federation.wait(70)


def _move_log(federation: Federation, controller: Controller, settings: dict[str, object], *options: str) -> None:
    controller.stop()
    controller.configure(settings | _LONG_LEASE)
    controller.run("move-log", "--config", controller.settings_file, *options)
    controller.start()
    federation.wait(RECONNECT_TIME_S)
