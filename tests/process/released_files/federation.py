"""Records the files that users keep outside a federation, with the root controller that they belong to.

The controller runs in this process, on the virtual clock. Tests return to the day of the recording, so that no
certificate expires.
"""

import json
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from controller.config.file import load_config
from controller.pki.key_envelope import unwrap_keys, wrap_keys
from controller.pki.key_store import KeyStore
from tests.fleet.fleet import RECONNECT_TIME_S, Controller, Fleet
from tests.fleet.runtime import simulated_hosts
from tests.process.released_files import kafka
from tests.process.released_files.recording import RECORDING_TIME_S, Recording
from tests.support.confinement import confined
from tests.support.fakes.memory_kafka import MemoryKafka

NAME = "federation"

#: Air-gapped sites that are joining by files. The root controller has answered only the second.
REQUESTING_SITE, ADMITTED_SITE = "ship", "island"

#: Join tokens contain this address, so it cannot change. The port exists only in memory, and no other host gets it.
_ENROLLMENT_ADDRESS = "127.0.0.1:7444"

_DOWNTIME_S = 600

_SECRET_POLICY = """\
policy:
  name: domains/global/policies/uplink
  spec:
    components:
      app:
        configuration:
          token: !secret 'open sesame'
"""


def record(recording: Recording) -> None:
    (recording / NAME).mkdir(parents=True)
    with _create_fleet(recording, RECORDING_TIME_S) as fleet:
        fleet.init()
        fleet.root.configure({"listen.enrollment_address": _ENROLLMENT_ADDRESS})
        fleet.root.restart()
        fleet.add_user(kafka.USER, "auditor")
        clusters = {record_format: MemoryKafka() for record_format in kafka.FORMATS}
        exporters = [kafka.start_exporter(fleet, cluster, record_format) for record_format, cluster in clusters.items()]
        _create_resources(fleet)
        _start_joining(recording, fleet)
        _write_user_files(recording, fleet)
        fleet.advance(seconds=30)
        for exporter, (record_format, cluster) in zip(exporters, clusters.items(), strict=True):
            exporter.stop()
            kafka.save_cluster(recording, cluster, record_format)
        fleet.root.ctl("create node unexported")
        fleet.root.stop()
        recording.write("kept/key-envelope.bin", wrap_keys(KeyStore(fleet.root.data_dir).shared))
        recording.save_values(NAME, read_values(recording, fleet))


@contextmanager
def load_fleet(recording: Recording) -> Iterator[Fleet]:
    """Yields the recorded federation, whose root controller is not running yet."""
    with _create_fleet(recording, RECORDING_TIME_S + _DOWNTIME_S) as fleet:
        fleet.root.configure({"listen.address": fleet.root.address})
        yield fleet


def read_values(recording: Recording, fleet: Fleet) -> dict[str, Any]:
    """Opens the files that need no running controller."""
    root_key = ("--root-key", load_config(fleet.root.settings_file).trust.root_public_key)
    storage_key = KeyStore(fleet.root.data_dir).shared.storage_key
    return {
        "key_envelope": json.loads(
            unwrap_keys((recording / "kept/key-envelope.bin").read_bytes(), storage_key).encode()
        ),
        "audit_export": fleet.root.ctl("audit verify -ojson --file", recording / "kept/audit.svxb", *root_key).json,
        "root_chain": fleet.root.ctl("pki root verify -ojson", recording / "kept/root-chain.bin", *root_key).json,
        "offline_ca": fleet.root.ctl("pki inspect -ojson", fleet.offline_dir).json,
    }


@contextmanager
def _create_fleet(recording: Recording, now_s: float) -> Iterator[Fleet]:
    with (
        pytest.MonkeyPatch.context() as patch,
        confined(patch),
        simulated_hosts(patch) as clock,
        Fleet(recording / NAME, clock) as fleet,
    ):
        clock.set_wall_clock(ahead_s=now_s - time.time())
        yield fleet


def _create_resources(fleet: Fleet) -> None:
    """Creates a record for each topic, and a tombstone."""
    root, zone = fleet.root, fleet.add_controller("zone")
    zone.ctl("create node edge-1 --domain zone --kind gateway")
    root.ctl("create policy global/sip --config app:port=5060 --wave 10% --yes")
    root.ctl("create role-binding zone --role viewer --member user:bob")
    root.ctl("create node obsolete")
    fleet.advance(seconds=5)
    root.ctl("delete node obsolete")
    fleet.partition(zone)
    fleet.advance(seconds=1)
    root.ctl("label node edge-1 site=lyon")
    zone.ctl("label node edge-1 site=paris")
    fleet.heal(zone)
    fleet.advance(seconds=RECONNECT_TIME_S)
    zone.stop()
    shutil.rmtree(zone.directory)


def _start_joining(recording: Recording, fleet: Fleet) -> None:
    for domain in (REQUESTING_SITE, ADMITTED_SITE):
        token = fleet.root.create_token("--child", domain, "--level", "autonomous")
        files = recording.write(f"kept/join/{domain}/token", token).parent
        Controller(fleet, domain, fleet.root).install("join", token, "--request-out", files / "request")
        if domain == ADMITTED_SITE:
            fleet.root.ctl("pki admit", files / "request", "--out", files / "answer")


def _write_user_files(recording: Recording, fleet: Fleet) -> None:
    root, kept, offline = fleet.root, recording / "kept", fleet.offline_dir
    root.ctl("create secrets -f", recording.write("kept/secrets.yaml", _SECRET_POLICY))
    root.ctl("export", kept / "resources")
    root.ctl("audit export --out", kept / "audit.svxb")
    root.run("keygen", "--out", kept / "next-root-key.pem")
    keys = ("--old-key", offline / "root-key.pem", "--new-key", kept / "next-root-key.pem")
    files = ("--genesis", offline / "last-genesis.bin", "--out", kept / "root-chain.bin")
    root.ctl("pki root rotate", *keys, *files, stdin=(offline / "passphrase").read_text())
    root.ctl("pki request --ca-key --new-passphrase-file", offline / "passphrase", "--out", kept / "pending-ca")
