"""Records a node with pinned signers and a separate updater service, which is killed in the middle of an update.

| Component | State when the service is killed                                                              |
|-----------|-----------------------------------------------------------------------------------------------|
| gateway   | Pinned. Updated from 1.0 to 2.0, rolled back from the broken 3.0, and has rejected 3.1.       |
| proxy     | Updated from the pre-installed 0.9 to 1.0 and 2.0. The agent has deleted its payloads.        |
| radio     | Soaking 2.0, with configuration files that differ from those of its rollback target.          |
| codec     | Has staged 2.0, which its hook postpones.                                                     |
| modem     | Pinned and drained. Has switched to 2.0, but has not restarted.                               |
| web       | A pinned application that the desired state has added.                                        |
"""

import asyncio
import shutil
from dataclasses import asdict
from typing import Any

import tomlkit

from souverix.node.scripts.sources import ScriptSources
from souverix.node.updates.declaration import get_service_directory, read_service_settings
from souverix.node.updates.installation import Installation
from souverix.node.updates.records import Update
from souverix.node.updates.release_scripts import read_release_scripts
from souverix.node.work.pins import OfferedRotations
from souverix.trust.evidence.pins import read_pins
from souverix.trust.secret_values import compute_secret_id, encrypt_secret
from souverix.v1.node_verification_pb2 import PinRotations
from tests.process.released_files.node import RESTART, TEMPLATES, TIMERS, Node, configure, write_release
from tests.process.released_files.recording import Recording
from tests.support.builders.signers import Signer, pins_text, rotation

NAME = "pinned"

SOAKING_ATTEMPT = "radio-rollout-1"

_HOOK = '#!/bin/sh\necho "$1" >> "$DIRECTORY/calls"\n[ ! -e "$DIRECTORY/busy" ] || exit 75\n'

_SCRIPTS = {
    "scripts/trace": "#!/bin/sh\necho tracing\n",
    "scripts/trace.toml": """\
description = "Traces calls."
timeout_s = 60
read_only = true
[parameters.level]
type = "choice"
description = "The amount of detail."
default = "low"
choices = ["low", "high"]
""",
}


def record(recording: Recording) -> None:
    node, hook = Node(recording, NAME), recording.write(f"nodes/{NAME}/hook", _HOOK, 0o755)
    drained = {"before_change": str(hook)}
    node.install(
        {"gateway": {}, "proxy": {}, "radio": {}, "codec": drained, "modem": drained},
        use_updater_service=True,
        applications={"updaters": ["files"], "directory": str(node.directory / "opt"), **TIMERS},
        scripts={"allow_releases": True},
    )
    _publish_releases(recording, *_pin_signers(recording, node))
    recording.write(f"nodes/{NAME}/opt/proxy/releases/0.9/version", "0.9", 0o644)
    (node.directory / "opt/proxy/current").symlink_to("releases/0.9")
    recording.write(f"nodes/{NAME}/opt/radio/config/app.conf", "the original file\n", 0o644)
    assert not node.agent.applications.admit({"web": "files"})

    with node.run_service():
        first = node.update(
            **{name: node.download(name, "1.0") for name in ("proxy", "codec", "modem")},
            gateway=configure(node.download("gateway", "1.0"), _deliver_secret(node, "first")),
            radio=configure(node.download("radio", "1.0"), "first"),
            web=configure(node.download("web", "1.0", updater="files"), "first"),
        )
        gateway = configure(node.download("gateway", "2.0"), _deliver_secret(node, "second"))
        second = node.update(gateway=gateway, proxy=node.download("proxy", "2.0"))
        assert {update.state for update in (*first.values(), *second.values())} == {"SUCCEEDED"}, (first, second)
        shutil.rmtree(node.agent.payload_directory("proxy"))
        list_new_results(node)

        assert node.update(gateway=node.download("gateway", "3.0"))["gateway"].state == "ROLLED_BACK"
        assert node.update(gateway=node.download("gateway", "3.1"))["gateway"].state == "FAILED"
        node.update(gateway=gateway)

        soaking = node.download("radio", "2.0", attempt=SOAKING_ATTEMPT, soak_s=86_400.0)
        node.agent.set_target("radio", configure(soaking, "second"))
        (node.directory / "opt/codec/busy").touch()
        node.agent.set_target("codec", node.download("codec", "2.0"))
        node.wait_until(lambda: node.read_record("radio").soaking, "radio is soaking")
        node.wait_until(lambda: _is_postponed(node, "codec"), "codec is postponed")
        recording.save_values("scripts", list_scripts(node))
        node.crash_during_update("modem", node.download("modem", "2.0"))
    (node.directory / "opt/codec/busy").unlink()
    node.forget_calls()
    recording.save_values(NAME, read_values(recording))


def read_values(recording: Recording) -> dict[str, Any]:
    node = Node(recording, NAME)
    scripts = asdict(read_release_scripts(get_service_directory(node.state_dir) / "components/gateway"))
    del scripts["pins_versions"]  # Contains the inode of the pins file.
    return node.read_values() | {
        "pins": asdict(read_pins((node.directory / "node.pins.toml").read_bytes())),
        "offered_rotations": OfferedRotations(node.state_dir).digest(),
        "application": asdict(Installation("web", read_service_settings(node.settings_file)).read()),
        "scripts": scripts,
        "masked": node.secrets.mask("the first and the second password"),
        "decrypted": node.secrets.decrypt_config(node.agent.target("gateway").config),
    }


def list_scripts(node: Node) -> list[dict[str, Any]]:
    """Returns the scripts that operators can run. The service must have inspected the components."""
    reply = ScriptSources(
        read_service_settings(node.settings_file), get_service_directory(node.state_dir)
    ).list_scripts()
    return [asdict(script) for script in reply.scripts]


def list_new_results(node: Node) -> list[tuple[str, str]]:
    """Starts the agent's watcher. Returns the component and version of each update that it has not reported before."""
    results, stop = [], asyncio.Event()

    def add_result(name: str, update: Update) -> None:
        results.append((name, update.target.version))

    stop.set()
    asyncio.run(node.agent.run(stop, lambda: None, add_result))
    return results


def _pin_signers(recording: Recording, node: Node) -> tuple[Signer, Signer]:
    """Pins one signer, and offers the rotation that replaces it. Returns the retired and the current signer."""
    retired, current = signers = Signer("retired"), Signer("current")
    first, second = (
        pins_text(
            signer.pinned("gateway", "modem", "web", signs_pins=True),
            generation=generation,
            threshold=1,
            require_statement=["gateway"],
            hardware_model="box",
        )
        for generation, signer in enumerate(signers, 1)
    )
    recording.write(f"nodes/{NAME}/node.pins.toml", first, 0o644)
    OfferedRotations(node.state_dir).store(PinRotations(documents=[rotation(second, [retired])]))
    return retired, current


def _publish_releases(recording: Recording, retired: Signer, current: Signer) -> None:
    environment = {"RESTART": RESTART, "STOP": "echo stop >> calls"}
    manifest = {"component": "web", "updater": "files", "environment": environment}
    application = TEMPLATES | {"souverix.toml": TEMPLATES["souverix.toml"] + tomlkit.dumps(manifest)}
    gateway = TEMPLATES | _SCRIPTS
    for name, version, files, signer, counter in (
        ("gateway", "0.5", gateway, current, 5),
        ("gateway", "1.0", gateway, current, 10),
        ("gateway", "2.0", gateway, current, 20),
        ("gateway", "3.0", gateway | {"broken": ""}, current, 30),
        ("gateway", "3.1", gateway, retired, 31),
        ("gateway", "4.0", gateway, retired, 40),
        ("modem", "1.0", {}, current, 1),
        ("modem", "2.0", {}, current, 2),
        ("web", "1.0", application, current, 1),
    ):
        digest = write_release(recording, name, version, files)
        recording.write(f"releases/{name}-{version}.json", signer.statement(digest, version, counter, name))
    for version in ("1.0", "2.0"):
        write_release(recording, "radio", version, TEMPLATES)
        write_release(recording, "proxy", version)
        write_release(recording, "codec", version)


def _deliver_secret(node: Node, value: str) -> str:
    """Stores a secret as the agent does when it arrives, and returns its ciphertext."""
    ciphertext = encrypt_secret(value, node.secrets.load_or_create_key().public_key(), ("password",))
    node.secrets.store({compute_secret_id(ciphertext): (("password",), ciphertext)}, list)
    return ciphertext


def _is_postponed(node: Node, name: str) -> bool:
    update = node.read_record(name).update
    return update is not None and "postponed" in update.reason
