"""Step: an advisory is imported at global, is found in a container behind the air gap, and a rollout fixes it."""

from __future__ import annotations

import json
import os
import zipfile
from datetime import UTC, datetime
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.client import AsyncClient
from souverix.trust.documents import sha256_digest
from souverix.trust.evidence.release_statements import ReleaseStatement, sign_release
from souverix.trust.keys import TlsKey, new_tls_key
from souverix.v1 import advisory_feed_pb2, artifact_pb2, attention_pb2, node_pb2, rollout_pb2
from tools.lab.display import duration
from tools.lab.layers import layer
from tools.tour.airgap import Stick
from tools.tour.attention import await_end
from tools.tour.containers import CAT, OPTIONS, NoContainers, image_of, own_podman
from tools.tour.questions import attention_of, node_at
from tools.tour.shell import play_line, shown, souverixctl
from tools.tour.stage import GLOBAL, ISLAND, REGION_B, Seen, Stage, expect

NODE, COMPONENT = "well-meter", "meter"

#: The flaw and its library are invented.
VULNERABILITY, LIBRARY = "CVE-2099-0001", "tour-flow-parser"

#: Two releases of the component, and the version of the library in each.
FLAWED, FIXED = "1.0", "1.1"
LIBRARY_VERSIONS = {FLAWED: "2.14.1", FIXED: "2.15.0"}

METADATA = f"{LIBRARY}.dist-info/METADATA"

#: States of an update whose version runs. The tour does not wait for the soak time of the offered rollout.
HEALTHY = (node_pb2.UPDATE_STATE_SOAKING, node_pb2.UPDATE_STATE_SUCCEEDED)


async def fix_a_vulnerability(stage: Stage) -> str:
    """Lets a node of the island run a flawed release. Then goes from the advisory to the fix in five commands."""
    island, ctl = stage.client(ISLAND), souverixctl(stage, ISLAND)
    directory = stage.federation.directory / NODE
    directory.mkdir()
    try:
        podman = await own_podman(stage, directory)
    except NoContainers as why:
        podman = None
        stage.display.say(f"No container, because {why}. The release is plain files instead.")
    place = "a container" if podman else "plain files (no container)"
    await _install(stage, directory, podman)
    await _check_library(stage, directory, podman, FLAWED)

    archive = shown(_write_advisory(directory))
    await play_line(stage, f"{souverixctl(stage, GLOBAL)} create advisories {archive}")
    _, took_s = await stage.until(f"the feed at {REGION_B}", lambda: _has_feed(stage, REGION_B))
    stage.display.happened(f"{REGION_B} has the invented advisory, by its link", took_s)
    expect(not (await _has_feed(stage, ISLAND)).value, f"{ISLAND} has a feed before the file")
    await Stick(stage).carry(REGION_B, ISLAND)
    item, took_s = await stage.until("an item that offers a rollout", lambda: _offer(island))
    stage.display.happened(f"attention: {item.title}: {item.cause}", took_s)
    told = await play_line(stage, f"{ctl} get affected-nodes {VULNERABILITY}")
    expect(NODE in told, f"{NODE} is not named: {told}")

    stage.display.say("The item offers this command:")
    await play_line(stage, ctl + item.next_step.removeprefix("souverixctl"))
    _, fixed_s = await stage.until(f"version {FIXED}", lambda: _runs(island, FIXED))
    await _check_library(stage, directory, podman, FIXED)
    await await_end(stage, island, ISLAND, item.kind, item.resource)
    return f"found in {place} on the island; the offered rollout fixed it in {duration(fixed_s)}"


async def _install(stage: Stage, directory: Path, podman: Path | None) -> None:
    """Starts the node, declares both releases with a signer whom the island trusts, and installs the first."""
    island, key, settings = stage.client(ISLAND), new_tls_key(), directory / "node.toml"
    settings.write_text(_settings(directory, podman))
    # The island quarantines a node that measures no file.
    stage.federation.start_agent(
        ISLAND, NODE, "--config", str(settings), "--measure", str(settings)
    )
    stage.remember_processes()
    trust = artifact_pb2.UpdateSupplyPolicyRequest()
    trust.policy.name = f"domains/{ISLAND}/supply-policy"
    pem = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    trust.policy.spec.signers.add(
        name="build", public_key_pem=pem.decode(), uses=[artifact_pb2.SIGNER_USE_PAYLOAD]
    )
    await island.call(trust)
    for counter, version in enumerate(LIBRARY_VERSIONS, 1):
        release = ReleaseStatement(component=COMPONENT, version=version, counter=counter)
        await _declare(stage, directory, release, key, is_image=bool(podman))
    stage.display.happened(f"{ISLAND} has {COMPONENT} {FLAWED} and {FIXED}, signed and with SBOMs")
    await stage.until(f"{NODE} at {ISLAND}", lambda: _runs(island, ""))
    first = f"{ISLAND}/{COMPONENT} --filter 'id = {NODE}' --target-version {FLAWED} --soak-time 1ms"
    await play_line(stage, f"{souverixctl(stage, ISLAND)} create rollout {first}", quiet=True)
    await stage.until(f"version {FLAWED}", lambda: _runs(island, FLAWED))
    await stage.until("the end of its rollout", lambda: _is_completed(island))


def _settings(directory: Path, podman: Path | None) -> str:
    environment = f'DIRECTORY = "{directory}"'
    if podman:
        environment = (
            f'NAME = "{COMPONENT}", IMAGE = "localhost/{COMPONENT}", OPTIONS = "{OPTIONS}", '
            f'PATH = "{podman.parent}:{os.environ["PATH"]}"'
        )
    return f"""\
component_type = "{COMPONENT}"

[components.{COMPONENT}]
updater = "{"podman" if podman else "files"}"
environment = {{ {environment} }}
healthy_s = 0.1
"""


async def _declare(
    stage: Stage, directory: Path, release: ReleaseStatement, key: TlsKey, *, is_image: bool
) -> None:
    """Builds a release with the library in it, and declares it with its SBOM and its signature."""
    version, id_ = LIBRARY_VERSIONS[release.version], f"{COMPONENT}-{release.counter}"
    files = {METADATA: f"Name: {LIBRARY}\nVersion: {version}\n".encode()}
    content = image_of(files) if is_image else layer(files)
    purl = f"pkg:pypi/{LIBRARY}@{version}"
    library = {"type": "library", "name": LIBRARY, "version": version, "purl": purl}
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.6", "components": [library]}
    line = (
        f"{souverixctl(stage, ISLAND)} create artifact {ISLAND}/{id_} --component {COMPONENT} "
        f"--component-version {release.version} --kind {'container-image' if is_image else 'files'}"
    )
    for option, data in (
        ("payload", content),
        ("sbom", json.dumps(sbom).encode()),
        ("envelope", sign_release(release, sha256_digest(content), key)),
    ):
        path = directory / f"{id_}.{option}"
        path.write_bytes(data)
        line += f" --{option} {shown(path)}"
    await play_line(stage, line, quiet=True)


def _write_advisory(directory: Path) -> Path:
    """Returns an OSV archive with one record."""
    events = [{"introduced": "0"}, {"fixed": LIBRARY_VERSIONS[FIXED]}]
    record = {
        "id": "x_TOUR-1",
        "aliases": [VULNERABILITY],
        "modified": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}",
        "summary": "A flaw that was invented for the tour",
        "severity": [{"type": "CVSS_V3", "score": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:C/C:H/I:H/A:H"}],
        "affected": [
            {
                "package": {"ecosystem": "PyPI", "name": LIBRARY},
                "ranges": [{"type": "ECOSYSTEM", "events": events}],
            }
        ],
    }
    path = directory / "advisories.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{record['id']}.json", json.dumps(record))
    return path


async def _check_library(stage: Stage, directory: Path, podman: Path | None, release: str) -> None:
    """Looks into what is installed, without asking Souverix."""
    line = f"cat {shown(directory / 'current' / METADATA)}"
    if podman:
        line = f"{shown(podman)} exec {COMPONENT} {CAT} /{METADATA}"
    found, version = await play_line(stage, line, quiet=True), LIBRARY_VERSIONS[release]
    expect(f"Version: {version}" in found, f"{COMPONENT} {release} has {found!r}")
    where = "the running container" if podman else "the directory"
    stage.display.happened(f"{where} of {COMPONENT} {release} on {NODE} has {LIBRARY} {version}")


async def _runs(client: AsyncClient, version: str) -> Seen[bool]:
    """Looks whether a version runs and is healthy. Without a version: whether the node is known."""
    state = (await node_at(client, NODE)).actual_state
    last = next((update for each in state.components for update in each.updates), None)
    if last is None:
        return Seen(f"{NODE} has no version", not version or None)
    is_done = last.version == version and last.state in HEALTHY
    text = f"{last.version}: {node_pb2.UpdateState.Name(last.state)} {last.reason}"
    return Seen(text, is_done or None)


async def _is_completed(client: AsyncClient) -> Seen[bool]:
    request = rollout_pb2.GetRolloutRequest(name=f"domains/{ISLAND}/rollouts/{COMPONENT}")
    state = (await client.call(request)).rollout.state
    is_done = state == rollout_pb2.ROLLOUT_STATE_COMPLETED
    return Seen(rollout_pb2.RolloutState.Name(state), is_done or None)


async def _has_feed(stage: Stage, domain: str) -> Seen[bool]:
    feeds = (await stage.client(domain).call(advisory_feed_pb2.ListFeedsRequest())).feeds
    is_whole = any(each.HasField("content_time") for each in feeds)
    return Seen(f"{domain} has {len(feeds)} feeds", is_whole or None)


async def _offer(client: AsyncClient) -> Seen[attention_pb2.AttentionItem]:
    for item in await attention_of(client, ISLAND):
        if item.kind == attention_pb2.ATTENTION_KIND_VULNERABILITY:
            is_offered = item.next_step.startswith("souverixctl create rollout")
            return Seen(f"{item.cause}; {item.next_step}", item if is_offered else None)
    return Seen("no item about a vulnerability")
