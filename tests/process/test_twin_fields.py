"""Every twin field is set at some point in a real node's lifecycle, or is listed here with a reason."""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.release_statements import sign_envelope
from souverix.v1 import node_pb2
from tests.process.ctl import Ctl
from tests.support.builders.archives import tar_of
from tests.support.builders.signers import Signer, pins_text
from tests.unit.controller.features.supply.signers import slsa_provenance
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.link_proxy import LinkProxy, linked_zone
from tools.lab.waiting import DEADLINE_S, wait_until

TOP, ZONE, NODE, RELAY = "global", "zone", "n1", "relay-1"
BUILD = Signer("build")
KINDS = {"app": "container-image", "system": "os-image"}

#: Fields that must stay unset in this test, with the reason. A message name stands for all its fields.
UNSET_FIELDS = {
    "ActualState.link_quality": "set only in reports",
    "ActualState.last_known_good": "set only in reports",
    "SbomLineageEntry.dependencies": "not implemented",
    "InstalledVersion.signature": "the update history records no signatures",
    "ActualState.follows_moves": "needs certificate renewal at an enrollment listener",
    "AgentKey.certificate_renewed_from": "needs certificate renewal at an enrollment listener",
    "ComponentState.is_unmanaged": "needs a component without an updater",
    "ComponentState.secret_files": "needs a secret",
    "SecretFiles": "needs a secret",
    "ApplyStatus.managed": "needs `souverixctl apply`",
    "ManualChange.reason": "needs `souverixctl apply`",
    "ComponentUpdate.failed_component": "needs components that fail together",
    "ComponentState.drain": "needs a hook that postpones a change",
    "Drain": "needs a hook that postpones a change",
    "Trust.tpm": "needs a TPM",
    "TpmBinding": "needs a TPM",
    "ReconnectIncident.backlog": "needs a tampered backlog",
    "BacklogEvidence": "needs a tampered backlog",
    "Node.dropped_reports": "needs excessive or invalid reports",
    "DroppedReports": "needs excessive or invalid reports",
    "Connectivity.next_sync_time": "needs periodic sync",
    "Connectivity.air_gapped": "needs manual sync",
    "Drift.gauge_time": "needs a value limit during a partition, as in tests/fleet/test_gauges.py",
    "Firmware.signature_chain": "needs a signer with a certificate",
    "InstalledComponent.caveat": "needs a verified release whose version is not signed",
    "LinkQuality.bandwidth_kbps": "needs a payload of at least 1 MiB",
    "LifecycleState.accepted_failures": "needs `recover` after a failed update",
    "LifecycleState.requires_attestation": "needs a quarantine for failed attestation",
    "ChangeBlocker.end_time": "needs a window or freeze as the only blocker",
}

#: Fields that may or may not be set, depending on when the twin is read.
TRANSIENT_FIELDS = {
    "ComponentState.configuration_was_declared_earlier": "while a declared configuration drifts or cannot be inspected",
    "ComponentState.is_uninspected_installation": "while an application cannot be inspected",
    "ReplicationLag.replay_required": "while the node has a backlog",
    "ReplicationLag.replay_eta": "while the node has a backlog",
    "ReplicationLag.estimated_duration": "while the node has a backlog",
    "ReplicationLag.replayed_messages": "while the node has a backlog",
    "ReplicationLag.replay_total_messages": "while the node has a backlog",
    "SyncBacklog.messages": "while the node has a backlog",
    "RelayState.buffered_reports": "while a relay buffers reports",
    "RelayState.buffered_bytes": "while a relay buffers reports",
    "RelayState.oldest_buffered_time": "while a relay buffers reports",
    "RelayState.missing_payloads": "while a relay is missing payloads",
    "Payload": "while a relay is missing payloads",
    "LinkQuality.loss_pct": "after enough traffic to measure it",
    "Node.waits": "while a change waits",
    "NodeWait": "while a change waits",
    "NodeStep.reason": "while an update is waiting or has failed",
    "LifecycleState.completed_steps": "after a decommissioning step",
}

#: What the kernel shows of the host. The machine that runs the test may have no battery, GPU or DMI.
HOST = {
    "proc/cpuinfo": "processor : 0\nvendor_id : V\nmodel name : M\nphysical id : 0\ncore id : 0\n",
    "proc/meminfo": "MemTotal: 2048 kB",
    "proc/self/mountinfo": "2 1 254:0 / / rw - ext4 /dev/vda rw",
    "proc/stat": "btime 1700000000",
    "proc/uptime": "12.5 20.0",
    "proc/sys/kernel/ostype": "Linux",
    "proc/sys/kernel/hostname": NODE,
    "etc/os-release": "ID=debian\nNAME=Debian\nVERSION_ID=12\nIMAGE_VERSION=7",
    "sys/block/vda/size": "2048",
    "sys/block/vda/device/model": "D",
    "sys/block/vda/device/serial": "D1",
    "sys/class/dmi/id/bios_version": "2",
    "sys/class/dmi/id/sys_vendor": "Manufacturer",
    "sys/class/dmi/id/product_name": "board",
    "sys/class/dmi/id/product_serial": "SN-4711",
    "sys/class/drm/card0/device/vendor": "0x1002",
    "sys/class/drm/card0/device/device": "0x73bf",
    "sys/class/drm/card0/device/mem_info_vram_total": "1024",
    "sys/class/power_supply/BAT0/type": "Battery",
    "sys/class/power_supply/BAT0/capacity": "90",
}

SPEC = {
    "kind": "NODE_KIND_EDGE",
    "component_type": "app",
    "tags": ["lab"],
    "labels": {"site": "harbour"},
    **dict.fromkeys(("display_name", "region", "zone"), "north"),
    "hardware": {
        "serial": "SN-4711",
        "manufacturer": "Manufacturer",
        "model": "board",
        "manufacture_date": "2025-01-01",
        "firmware_baseline": "1",
        **dict.fromkeys(("manufacturing_origin", "batch_id", "qc_signature", "bom_ref"), "x"),
    },
}

#: The shipped updater `files`, with a measured value.
UPDATER = '#!/bin/sh\n"$SOUVERIX_UPDATERS/files" "$@" || exit\necho value.end=2020-01-01\n'


def declared_in(descriptor: Any) -> Iterator[str]:
    """Yields the fields of a message and its nested messages, such as "Node.id"."""
    for member in descriptor.fields:
        if not descriptor.GetOptions().map_entry:
            yield f"{descriptor.name}.{member.name}"
        if member.message_type and member.message_type.full_name.startswith("souverix."):
            yield from declared_in(member.message_type)


def filled_in(message: Any) -> Iterator[str]:
    """Like `declared_in`, but yields only the fields that are set."""
    for descriptor, value in message.ListFields():
        yield f"{message.DESCRIPTOR.name}.{descriptor.name}"
        is_map = descriptor.message_type and descriptor.message_type.GetOptions().map_entry
        for part in value.values() if is_map else value if descriptor.is_repeated else [value]:
            if type(part).__module__.startswith("souverix."):
                yield from filled_in(part)


def expand_fields(names: Iterable[str], declared: set[str]) -> set[str]:
    """Replaces each message name in `names` with the message's fields from `declared`."""
    return {
        field_name
        for name in names
        for field_name in {known for known in declared if known.startswith(f"{name}.")} or {name}
    }


@dataclass
class TwinObserver:
    """A node behind a relay in a zone, and the fields that its twin has had."""

    federation: LocalFederation
    clients: dict[str, Clients]
    link: LinkProxy
    filled: set[str] = field(default_factory=set)

    def ctl(self, command: str, at: str = ZONE) -> str:
        return Ctl.at(self.federation, at)(*command.split()).out

    def file(self, name: str, content: object) -> Path:
        path = self.federation.directory / "host" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        text = content if isinstance(content, str | bytes) else json.dumps(content)
        path.write_bytes(text.encode() if isinstance(text, str) else text)
        return path

    def shows(self, fields: str, at: str = ZONE, node: str = NODE) -> Any:
        """Waits until the twin has these fields at once, and returns it."""
        request, twin = node_pb2.GetNodeRequest(name=f"nodes/{node}"), node_pb2.Node()

        def is_shown() -> bool:
            twin.CopyFrom(self.clients[at].stub.GetNode(request, timeout=DEADLINE_S).node)
            return {*fields.split()} <= {*filled_in(twin)}

        try:
            wait_until(is_shown, fields)
        except AssertionError as error:
            error.add_note(f"{twin}\nlacks { ({*fields.split()} - {*filled_in(twin)}) }")
            raise
        self.filled.update(filled_in(twin))
        return twin

    def start_agent(self, *options: str, name: str = NODE) -> None:
        host, relay = self.federation.directory / "host", self.federation.relay_address(RELAY)
        options = ("--config", f"{host}/node.toml", *options, str(host))
        module = "tests.process.agent_with_sysfs"
        self.federation.start_agent(ZONE, NODE, *options, server=relay, name=name, module=module)

    def publish(self, component: str, kind: str, version: int, *, is_stated: bool = True) -> None:
        """Publishes a release with a signature, provenance, an SBOM and a template."""
        manifest = f'component = "{component}"\nupdater = "files"\n[files.site]\ntemplate = "t"\n'
        payload = tar_of({"souverix.toml": manifest, "t": "{{ labels.site }}", "v": str(version)})
        digest = sha256_digest(payload)
        built = slsa_provenance(digest.removeprefix("sha256:"))
        library = {"type": "library", "name": "logger", "purl": "pkg:maven/org/logger@2.14.1"}
        parts = [
            ("payload", payload),
            ("payload-signature", BUILD.raw_signature(digest)),
            ("sbom", {"bomFormat": "CycloneDX", "specVersion": "1.5", "components": [library]}),
            ("envelope", sign_envelope("application/vnd.in-toto+json", built, BUILD.key, ())),
        ]
        if is_stated:
            parts.append(("envelope", BUILD.statement(digest, str(version), version, component)))
        files = " ".join(f"--{o} {self.file(str(n), part)}" for n, (o, part) in enumerate(parts))
        self.ctl(
            f"create artifact {ZONE}/{component}-{version} --kind {kind} --component {component} "
            f"--component-version {version} --payload-uri https://example.org/{component} {files}"
        )


@pytest.fixture
def life(tmp_path: Path) -> Iterator[TwinObserver]:
    with linked_zone(tmp_path, TOP, ZONE, "connectivity.autonomous_after_s = 1.0") as (link, lab):
        lab.start_relay(ZONE, RELAY, "--report-interval", "1", "--max-report-age", "1")
        with lab.clients(TOP) as root, lab.clients(ZONE) as zone:
            yield TwinObserver(lab, {TOP: root, ZONE: zone}, link)


def enroll(life: TwinObserver) -> None:
    for name, text in HOST.items():
        life.file(name, text)
    updater = life.file("updater", UPDATER)
    updater.chmod(0o755)
    host = updater.parent
    settings = "report_interval_s = 1\nmax_report_age_s = 1\n"
    settings += f"[applications]\nupdaters = ['files']\ndirectory = '{host}/added'\nhealthy_s = 0.1\n"
    for name in KINDS:
        life.file(f"{name}/releases/1/v", "1")
        (host / name / "current").symlink_to("releases/1")
        settings += (
            f"[components.{name}]\nupdater = '{updater}'\nhealthy_s = 0.1\ninspect_interval_s = 2\n"
            f"environment = {{ DIRECTORY = '{host / name}', MUTABLE = '', CHECK = 'test ! -e bad' }}\n"
            f"config_directory = '{host / name}/config'\n"
        )
    life.file("node.toml", settings)
    life.file("node.pins.toml", pins_text(BUILD.pinned("*"), require_statement=["*"]))
    life.ctl(f"set attestation-policy {ZONE} --pin os.release --on-failure attention")
    life.ctl(f"create node {NODE} -f {life.file('spec', SPEC)}")
    life.start_agent()
    life.shows("AttestationSummary.last_verified_time ComponentState.values Software.sbom_hash")
    life.shows("RelayState.nodes", node=RELAY)


def drift(life: TwinObserver) -> None:
    uses = ["SIGNER_USE_PROVENANCE", "SIGNER_USE_PAYLOAD"]
    signers = {"signers": [{"name": "build", "public_key_pem": BUILD.public_pem, "uses": uses}]}
    life.ctl(f"set supply-policy {ZONE} -f {life.file('spec', signers)}")
    for component, kind in {**KINDS, "board": "firmware", "shop": "files"}.items():
        life.publish(component, kind, 2)
    policy = {
        "version": "v1",
        "components": {name: {"target_version": "2", "configuration": {"level": 1}} for name in ("app", "system")},
        "constraints": {"requires_online": True, "min_battery_pct": 10},
    }
    life.ctl(f"set domain {ZONE} --observe-only")
    life.ctl(f"create policy {ZONE}/base -f {life.file('spec', policy)}")
    life.ctl(f"set desired-state {NODE} --config-mode merge")
    life.shows("VersionDrift.actual Firmware.provenance")


def update(life: TwinObserver) -> None:
    life.ctl(f"set domain {ZONE} --no-observe-only")
    life.ctl(f"command apply-desired {NODE} --wait")
    life.shows("ActualState.policy_version KnownGoodComponent.config_hash KnownGoodState.is_last_report")
    twin = life.shows("OsImage.sbom_ref ContainerImage.sbom_hash SbomLineageEntry.provenance")
    assert ("app", "2") in {(entry.component, entry.version) for entry in twin.trust.sbom_lineage}
    wait_until(lambda: " AFFECTED " in life.ctl("get affected-nodes logger <2.17", TOP), "the SBOM")


def drift_again(life: TwinObserver) -> None:
    policy = {
        "version": "v2",
        "components": {
            "app": {"target_version": "3", "configuration": {"level": 2}},
            "other": {"target_version": "9", "updater": "systemd"},
        },
        "value_limits": [{"value": "app.end", "max_age": "60s"}],
        "constraints": {"min_battery_pct": 95, "maintenance_window": "Sun 02:00-02:01 UTC"},
    }
    life.ctl(f"set policy {ZONE}/base -f {life.file('spec', policy)}")
    life.shows("PolicyDrift.actual_version ValueDrift.actual ComponentDrift.blocker")
    for what in (
        "components.app.target_version",
        "policy_version",
        "components.app.configuration.level",
        "measured.app.end",
    ):
        life.ctl(f"create waiver {NODE} {what} --reason known --duration 1h")
    life.ctl(f"create waiver {NODE} components.other --any-value --reason known --duration 1h")
    life.shows("WaivedDrift.policy")
    life.ctl(f"set supply-policy {ZONE} --gate enforce")
    life.shows("HeldBackVersion.component")


def roll_out(life: TwinObserver) -> None:
    shop = {"target_version": "2", "updater": "files", "configuration": {"level": 1}}
    policy = {"strategy": {"soak_time": "0.2s"}, "components": {"shop": shop}, "tags": ["lab"]}
    life.ctl(f"create policy {ZONE}/shop --enforced -f {life.file('spec', policy)}")
    life.shows("SyncBacklog.pending_rollouts Drift.delays")
    life.ctl(f"set policy {ZONE}/base -f {life.file('spec', {'version': 'v3'})}")
    life.ctl(f"wait rollout {ZONE}/shop --for state=COMPLETED")
    life.shows("ComponentState.is_application ComponentUpdate.soak_start_time ComponentUpdate.soak_end_time")


def go_wrong(life: TwinObserver) -> None:
    life.publish("app", KINDS["app"], 3, is_stated=False)
    life.ctl(f"set desired-state {NODE} --replace --version app=3")
    life.shows("NodeVerification.rejected ComponentUpdate.reason")
    life.file("node.pins.toml", "unusable")
    life.file("app/config/site", "changed")
    life.file("app/current/v", "damaged")
    life.file("system/bad", "")
    life.shows("ComponentState.damage ConfigFiles.changed_paths NodeVerification.problem")
    life.shows("ComponentState.health_reason RuntimeState.health_reason")
    life.start_agent(name="clone")
    life.shows("Node.reconnect_incident")
    life.federation.processes.pop("agent/clone").stop()


def be_cut_off(life: TwinObserver) -> None:
    life.shows("LinkQuality.rtt")  # The disconnect records it only if it has been measured.
    life.ctl(f"set domain {ZONE} --restrict-data blobs")
    life.shows("Node.restricted_data", at=TOP)
    life.link.cut()
    life.shows("Connectivity.last_known", at=TOP)
    for domain in (TOP, ZONE):
        life.ctl(f"set node {NODE} --display-name {domain}", domain)
    life.shows("Node.unconfirmed", at=TOP)
    life.link.heal()
    life.ctl("federation sync-now")
    life.shows("Node.conflicted_aspects")
    life.federation.processes.pop(f"agent/{NODE}").stop()
    life.file("etc/os-release", "ID=other")
    life.file("sys/class/dmi/id/product_serial", "SN-4712")
    life.start_agent("--connect-interval", "600", "--report-interval", "600")
    life.shows("LinkState.return_time AttestationSummary.failed_registers HardwareCheck.differences")
    life.shows("Connectivity.return_eta")  # Only after the visit.


def leave(life: TwinObserver) -> None:
    for transition in (
        "enter-maintenance --duration 1h",
        "replace-hardware --hardware-serial SN-4712 --override-attestation",
        "quarantine --exit-condition checked",
        "start-emergency-decommission",
    ):
        life.ctl(f"set lifecycle {NODE} {transition} --reason test")
        life.shows("Node.lifecycle")


@pytest.mark.timeout(600)
def test_every_twin_field_is_populated_or_explicitly_exempt(life: TwinObserver) -> None:
    for step in (enroll, drift, update, drift_again, roll_out, go_wrong, be_cut_off, leave):
        step(life)
    declared = set(declared_in(node_pb2.Node.DESCRIPTOR))
    empty = expand_fields(UNSET_FIELDS, declared)
    transient = expand_fields(TRANSIENT_FIELDS, declared)
    unexplained = declared - life.filled - empty - transient
    stale = (empty & life.filled) | (empty | transient) - declared
    assert not unexplained | stale, f"without a reason: {sorted(unexplained)}; stale: {sorted(stale)}"
