"""Steps: the fleet updates a real program on this host. A bad version falls back, and a forged one is refused."""

from __future__ import annotations

import io
import json
import tarfile
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.client import AsyncClient
from souverix.formatting import format_node_verification
from souverix.trust.documents import sha256_digest
from souverix.trust.durable_files import write_durably
from souverix.trust.evidence.release_statements import ReleaseStatement, sign_release
from souverix.trust.keys import TlsKey, new_tls_key
from souverix.v1 import artifact_pb2, attention_pb2, domain_pb2, node_pb2
from tools.lab.display import duration
from tools.lab.processes import free_port
from tools.tour.attention import await_end, show_item
from tools.tour.questions import node_at
from tools.tour.shell import play_line, shown, souverixctl
from tools.tour.stage import GLOBAL, WEB_NODE, ZONE_A1, Seen, Stage, expect, new_request_id

COMPONENT = "greeter"

#: The first version. Only its command lines are shown.
FIRST = "1.0"

PROGRAM = Path(__file__).with_name("greeter.py")

#: Starts the program in force, again whenever it ends. On a real host, systemd does this.
SUPERVISOR = """\
trap 'kill $!; exit' TERM
while :; do
    if [ -e current/greeter.py ]; then python3 current/greeter.py serve config.json & echo $! > pid; wait $!; fi
    sleep 0.1
done
"""


async def update_a_program(stage: Stage) -> str:
    """Installs version 1, tries version 2, which does not start, and installs version 3. Then somebody edits a file."""
    zone, top = stage.client(ZONE_A1), stage.client(GLOBAL)
    directory = stage.federation.directory / WEB_NODE
    directory.mkdir()
    await _correct(zone, domain_pb2.DRIFT_CORRECTION_CORRECT)
    stage.federation.start_program(
        f"agent-{COMPONENT}", ["/bin/sh", "-c", f"cd '{directory}'; {SUPERVISOR}"]
    )
    settings = directory / "node.toml"
    port = free_port(taken=())
    settings.write_text(_settings(directory))
    stage.federation.start_agent(ZONE_A1, WEB_NODE, "--config", str(settings))
    stage.remember_processes()
    # What is declared for a node that has not connected yet is refused.
    await stage.until(f"{WEB_NODE} is connected", partial(_known, zone))

    document = {"port": port, "words": "Good day"}
    await _offer(stage, FIRST, PROGRAM.read_text())
    await _declare(zone, FIRST, document)
    first_s = await _installed(stage, top, FIRST)
    stage.display.happened(f"it answers: {_greeting(port)}", first_s)

    await _offer(stage, "2.0", "raise SystemExit('a bad build')")
    await _declare(zone, "2.0", document)
    failed = attention_pb2.ATTENTION_KIND_UPDATE_FAILED
    await show_item(stage, top, ZONE_A1, failed, f"nodes/{WEB_NODE}")
    expect(_greeting(port).endswith(f"version {FIRST}"), f"it answers {_greeting(port)!r}")
    stage.display.happened(f"version 2.0 did not start, and the node fell back: {_greeting(port)}")

    await _offer(stage, "3.0", PROGRAM.read_text())
    await _declare(zone, "3.0", document)
    third_s = await _installed(stage, top, "3.0")
    stage.display.happened(f"it answers: {_greeting(port)}", third_s)
    await await_end(stage, top, ZONE_A1, failed, f"nodes/{WEB_NODE}")

    (directory / "config.json").write_text(json.dumps({**document, "words": "Go away"}))
    _, healed_s = await stage.until(
        "the configuration of the fleet", lambda: _configured(directory, document)
    )
    stage.display.happened("somebody edited its configuration; the node put it right", healed_s)
    await _correct(zone, domain_pb2.DRIFT_CORRECTION_REPORT)
    return f"installed in {duration(first_s)}; a bad version fell back by itself"


async def refuse_a_forged_release(stage: Stage) -> str:
    """The node's owner pins a key. A release that another key has signed is refused, until the owner signs it."""
    zone, top = stage.client(ZONE_A1), stage.client(GLOBAL)
    directory, owner = stage.federation.directory / WEB_NODE, new_tls_key()
    public_key = owner.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    pins = f"name = 'tour'\n[signers.owner]\ncomponents = ['*']\npublic_key = '''{public_key.decode()}'''\n"
    write_durably(directory / "node.pins.toml", pins.encode())
    stage.display.happened(f"the owner of {WEB_NODE} has pinned a key on it")
    document = json.loads((directory / "config.json").read_text())
    archive = await _offer(stage, "4.0", PROGRAM.read_text())
    stated = ReleaseStatement(component=COMPONENT, version="4.0", counter=4)

    async def sign(key: TlsKey) -> None:
        request = artifact_pb2.AttachEnvelopeRequest(
            name=f"domains/{GLOBAL}/artifacts/{COMPONENT}-4-0"
        )
        request.envelope.document = sign_release(stated, sha256_digest(archive), key)
        await top.call(request)

    await sign(new_tls_key())
    await _declare(zone, "4.0", document)
    await _correct(zone, domain_pb2.DRIFT_CORRECTION_CORRECT)
    refused = attention_pb2.ATTENTION_KIND_RELEASE_REFUSED
    await show_item(stage, top, ZONE_A1, refused, f"nodes/{WEB_NODE}")
    greeting = _greeting(document["port"])
    expect(greeting.endswith("version 3.0"), f"it answers {greeting!r}")
    stage.display.happened(
        f"a stranger has signed 4.0, and the node keeps what it runs: {greeting}"
    )

    await sign(owner)
    took_s = await _installed(stage, top, "4.0")
    verified = format_node_verification((await node_at(top, WEB_NODE)).actual_state.components[0])
    expect(verified.startswith("statement by owner"), f"the node has verified: {verified}")
    stage.display.happened(f"the owner has signed it, and the node runs it: {verified}", took_s)
    await _correct(zone, domain_pb2.DRIFT_CORRECTION_REPORT)
    return "the node itself refused a stranger's signature, and accepted its owner's"


async def _known(zone: AsyncClient) -> Seen[str]:
    node = await node_at(zone, WEB_NODE)
    return Seen(f"{node.id} is known", node.id)


def _settings(directory: Path) -> str:
    check = "python3 current/greeter.py check config.json"
    return f"""\
component_type = "{COMPONENT}"

[components.{COMPONENT}]
updater = "files"
environment = {{ DIRECTORY = "{directory}", RESTART = "kill $(cat pid) || true", CHECK = "{check}" }}
inspect_interval_s = 2
start_timeout_s = 10
healthy_s = 1
"""


async def _correct(zone: AsyncClient, correction: domain_pb2.DriftCorrection) -> None:
    spec = domain_pb2.DomainSpec(drift_correction=correction)
    domain = domain_pb2.Domain(name=f"domains/{ZONE_A1}", spec=spec)
    await zone.call(domain_pb2.UpdateDomainRequest(domain=domain))


async def _offer(stage: Stage, version: str, program: str) -> bytes:
    """Packs a version, uploads it to global, and declares it there as an artifact. Returns its content."""
    archive = stage.federation.directory / WEB_NODE / f"{COMPONENT}-{version}.tar"
    with tarfile.open(archive, "w") as packed:
        for name, text in (("greeter.py", program), ("VERSION", version)):
            entry = tarfile.TarInfo(name)
            entry.size = len(text.encode())
            packed.addfile(entry, io.BytesIO(text.encode()))
    ctl, artifact_id = souverixctl(stage, GLOBAL), f"{COMPONENT}-{version.replace('.', '-')}"
    is_known = version != FIRST
    await play_line(
        stage,
        f"{ctl} create artifact {GLOBAL}/{artifact_id} --kind files --component {COMPONENT} "
        f"--component-version {version} --payload {shown(archive)}",
        quiet=is_known,
    )
    return archive.read_bytes()


async def _declare(zone: AsyncClient, version: str, document: dict[str, Any]) -> None:
    desired = node_pb2.DesiredState(target_version=version)
    desired.configuration.update(document)
    node = node_pb2.Node(name=f"nodes/{WEB_NODE}", desired_state=desired)
    await zone.call(node_pb2.UpdateNodeRequest(node=node, request_id=new_request_id("version")))


async def _installed(stage: Stage, client: AsyncClient, version: str) -> float:
    """Waits until global shows that a version is installed and healthy. Returns the seconds that it took."""

    async def look() -> Seen[str]:
        state = (await node_at(client, WEB_NODE)).actual_state
        updates = [update for each in state.components for update in each.updates]
        done = bool(updates) and updates[0].state == node_pb2.UPDATE_STATE_SUCCEEDED
        here = state.reported_version == version and done
        return Seen(
            f"{WEB_NODE} runs {state.reported_version or 'nothing'}", version if here else None
        )

    _, took_s = await stage.until(f"version {version} on {WEB_NODE}", look)
    return took_s


async def _configured(directory: Path, document: dict[str, Any]) -> Seen[bool]:
    found = json.loads((directory / "config.json").read_text())
    return Seen(f"it is configured with {found}", True if found == document else None)


def _greeting(port: int) -> str:
    with urlopen(f"http://127.0.0.1:{port}", timeout=5) as reply:
        text: str = reply.read().decode()
        return text
