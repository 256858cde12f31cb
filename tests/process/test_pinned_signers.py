"""A real agent installs releases from its pinned signers, and rejects releases forged by its controller."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from souverix.agent.v1 import action_pb2
from souverix.settings.config_files import FILES_KEY
from souverix.trust.documents import sha256_digest
from tests.process.console.consoles import open_user_console
from tests.process.ctl import Ctl
from tests.support.builders.archives import tar_of
from tests.support.builders.signers import Signer, pins_text
from tests.support.builders.tar_releases import application
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

TOP, ZONE, NODE = "global", "zone", "edge-1"
ALICE, BOB, BUILD, THIEF = map(Signer, ("alice", "bob", "build", "thief"))
OWNERS = (ALICE.pinned(signs_pins=True), BOB.pinned(signs_pins=True))


@dataclass
class PinnedSignerSite:
    federation: LocalFederation
    directory: Path
    root: Ctl
    zone: Ctl
    more_files: dict[str, str] = field(default_factory=dict)

    def start_agent(self) -> None:
        self.federation.start_agent(ZONE, NODE, "--config", str(self.directory / "node.toml"))

    def pack(self, text: str) -> tuple[str, str]:
        """Returns the path and digest of an archive with the given content in its file `what`."""
        archive = self.directory / f"{text}.tar"
        archive.write_bytes(tar_of({"what": text, **self.more_files}))
        return str(archive), sha256_digest(archive.read_bytes())

    def publish(self, version: str, *evidence: str) -> None:
        name = ("--component", "app", "--component-version", version, "--kind", "files")
        content = ("--payload", self.pack(version)[0])
        self.root("create", "artifact", f"{TOP}/app-{version}", *name, *content, *evidence)

    def statement(self, version: str, counter: int, signer: Signer, *more: str) -> str:
        out = str(self.directory / f"{version}-{signer.name}-{len(more)}.json")
        self.root(
            *("create", "statement", "--component", "app", "--component-version", version),
            *("--counter", str(counter), "--payload", self.pack(version)[0], *more),
            *("--signing-key", signer.key_file(self.directory), "--out", out),
        )
        return out

    def lie(self, version: str, payload: str, digest: str = "", *signatures: bytes) -> None:
        desired = action_pb2.ResolvedConfig()
        app = desired.components["app"]
        app.target_version, app.payload_digest = version, payload
        if digest:
            app.release.digest, app.release.content.digest = digest, payload
            app.release.signatures.extend(signatures)
        self.send(desired, version)

    def send(self, desired: action_pb2.ResolvedConfig, name: str) -> None:
        draft = self.directory / "draft"
        draft.write_bytes(desired.SerializeToString())
        draft.replace(self.lie_file)
        self.zone("label", "node", NODE, f"lie={name}")  # Makes the controller re-evaluate the node.

    @property
    def lie_file(self) -> Path:
        return self.federation.config_path(ZONE).with_name("lie")

    def verification(self) -> Any:
        found = self.root.run("get", "node", NODE, "-o", "json")
        state = found.json["node"].get("actualState", {}) if found.code == 0 else {}
        return state.get("components", [{}])[0].get("verification", {})

    def update_states(self) -> list[str]:
        state = self.zone("get", "node", NODE, "-o", "json").json["node"]["actualState"]
        return [update["state"] for update in state["components"][0].get("updates", [])]

    def wait_for_rejection(self, version: str, cause: str) -> None:
        item = f"the node rejected app {version}: {cause}"
        wait_until(lambda: item in self.root("get", "attention", "-o", "json").out, item)

    def await_release(self, version: str, **verified: object) -> None:
        def is_done() -> bool:
            return self.installed() == version and not (self.directory / ".staged").exists()

        wait_until(is_done, f"version {version}")
        wait_until(lambda: verified.items() <= self.verification().items(), f"{verified} at the top")

    def installed(self) -> str:
        file = self.directory / "current/what"
        return file.read_text() if file.exists() else ""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[PinnedSignerSite]:
    plans = [DomainPlan(TOP, kind="global", level="global", log="sqlite"), DomainPlan(ZONE, TOP, log="sqlite")]
    directory = tmp_path / NODE
    directory.mkdir()
    (directory / "node.toml").write_text(
        f"[components.app]\nupdater = 'files'\nenvironment = {{ DIRECTORY = '{directory}' }}\nhealthy_s = 0.1\n"
        f"config_directory = '{directory}/config'\ninspect_interval_s = 1\n"
        f"[applications]\nupdaters = ['files']\ndirectory = '{tmp_path}/added'\nhealthy_s = 0.1\n"
    )
    (directory / "node.pins.toml").write_text(pins_text(*OWNERS, THIEF.pinned("app"), threshold=2))
    with LocalFederation(tmp_path, plans) as federation:
        federation.start_controller(TOP)
        federation.start_controller(ZONE, module="tests.process.lying_controller")
        site = PinnedSignerSite(federation, directory, Ctl.at(federation, TOP), Ctl.at(federation, ZONE))
        site.start_agent()
        federation.wait_for_leader(TOP)
        federation.wait_for_authority(ZONE)
        wait_until(lambda: site.verification().get("pinned"), "the node's pins at the top")
        site.root("set", "domain", TOP, "--drift-correction", "correct")
        yield site


def publish_next_pins(site: PinnedSignerSite, generation: int, text: str) -> None:
    """Signs a generation of the pins as both owners, and publishes it at the root."""
    new, out = site.directory / f"{generation}.toml", str(site.directory / f"{generation}.json")
    old = new.with_stem(str(generation - 1)) if generation > 2 else new.with_name("node.pins.toml")
    new.write_text(text)
    for owner in (ALICE, BOB):
        key = ("--signing-key", owner.key_file(site.directory), "--out", out)
        site.root("pki", "pins", "sign", str(new), "--previous", str(old), *key)
    site.root("pki", "pins", "publish", out, "--domain", TOP)


def test_node_enforces_its_pins_and_rejects_forged_releases(site: PinnedSignerSite) -> None:
    signature = site.directory / "signature"
    signature.write_bytes(THIEF.raw_signature(site.pack("2")[1]))
    site.publish("2", "--payload-signature", str(signature))
    site.zone("set", "desired-state", NODE, "--version", "app=2")
    site.await_release("2", grade="VERIFICATION_GRADE_SIGNATURE", signer="thief")

    # While the node is offline, its pins change twice: the stolen key is replaced, and statements become required.
    site.federation.processes[f"agent/{NODE}"].stop()
    signers = (*OWNERS, BUILD.pinned("app"))
    publish_next_pins(site, 2, pins_text(*signers, threshold=2, generation=2))
    publish_next_pins(site, 3, pins_text(*signers, threshold=2, generation=3, require_statement=["app"]))
    site.publish("3", "--envelope", site.statement("3", 3, BUILD))
    site.publish("1", "--envelope", site.statement("1", 1, BUILD))
    site.zone("set", "desired-state", NODE, "--version", "app=3")
    site.start_agent()
    site.await_release("3", grade="VERIFICATION_GRADE_STATEMENT", counter=3, generation=3)
    output = site.root("describe", "node", NODE).out
    assert "statement by build, counter 3" in output
    with open_user_console(site.root) as person:
        assert "statement by build, counter 3" in person.read(f"/nodes/{NODE}")

    (archive, evil), old, new = site.pack("evil"), site.pack("1")[1], site.pack("4")[1]
    site.zone("create", "payload", archive)
    lies: list[tuple[tuple[Any, ...], str]] = [
        (("5", ""), "no artifact is registered for the version"),
        (("6", evil), "the release is not signed"),
        (("7", evil, evil, THIEF.statement(evil, "7", 7)), "no release statement"),
        (("4", evil, new, BUILD.statement(new, "4", 4)), "the artifact does not match the signed digest"),
        (("9", old, old, BUILD.statement(old, "1", 1)), "build signed this artifact as app 1"),
        (("1", old, old, BUILD.statement(old, "1", 1)), "downgrade not allowed: release counter 1 is below 3"),
    ]
    for lie, cause in lies:
        site.lie(*lie)
        site.wait_for_rejection(lie[0], cause)
        assert site.installed() == "3"

    # The owner permits what the node has just rejected.
    site.lie_file.unlink()
    site.zone("set", "desired-state", NODE, "--version", "app=1")
    permission = site.statement("1", 1, BUILD, "--rollback-from", "3")
    site.root("create", "envelope", f"{TOP}/app-1", permission)
    site.await_release("1", counter=1, highestCounter=3)
    wait_until(lambda: "rejected" not in site.root("get", "attention").out, "the end of the item")


def test_malicious_controller_can_add_only_applications_signed_under_that_name(site: PinnedSignerSite) -> None:
    (site.directory / "node.pins.toml").write_text(pins_text(BUILD.pinned("app", "web")))
    calls, archive = site.federation.directory / "added/calls", site.directory / "added.tar"

    def add(name: str, version: str, named: str, signer: Signer) -> None:
        archive.write_bytes(application(named, version))
        site.zone("create", "payload", str(archive))
        desired, digest = action_pb2.ResolvedConfig(), sha256_digest(archive.read_bytes())
        part = desired.components[name]
        part.updater, part.target_version = "files", version
        part.payload_digest = part.release.digest = part.release.content.digest = digest
        part.release.signatures.append(signer.signature(digest))
        site.send(desired, version)

    def await_report(text: str) -> None:
        wait_until(lambda: text in site.zone("get", "node", NODE, "-o", "json").out, text)

    add("unnamed", "1", "unnamed", BUILD)
    await_report("no signer is pinned for unnamed")
    add("web", "2", "web", THIEF)
    await_report("no signature from a signer pinned for web")
    add("web", "3", "app", BUILD)
    await_report("the release needs a souverix.toml with component")
    add("web", "4", "web", BUILD)
    await_report("UPDATE_STATE_SUCCEEDED")
    assert calls.read_text() == "start web 4\n"


def test_files_follow_the_signed_release_and_forged_files_cannot_run_code(site: PinnedSignerSite) -> None:
    file, marker = site.directory / "config/app.conf", site.directory / "marker"
    run = f"touch {marker}"

    def await_file(text: str) -> None:
        wait_until(lambda: file.exists() and file.read_text() == text, f"the file {text}")

    def await_shown(text: str) -> None:
        wait_until(lambda: text in site.zone("describe", "node", NODE).out, text)

    # Like many programs, this one has a directive that runs another.
    site.more_files = {
        "souverix.toml": """
            validate = "sed -n 's/^run //p' *.conf | sh && ! grep wrong app.conf"
            policy_files = ["motd"]
            files."app.conf".template = "app.j2"
        """,
        "app.j2": "name {{ values.name }} at {{ labels.site | default('none') }}",
    }
    signature = site.directory / "signature"
    signature.write_bytes(THIEF.raw_signature(site.pack("2")[1]))
    site.publish("2", "--payload-signature", str(signature))
    site.zone("set", "desired-state", NODE, "--version", "app=2", "--config", "app:name=a")
    await_file("name a at none")
    site.zone("label", "node", NODE, "site=oslo")
    await_file("name a at oslo")
    wait_until(lambda: site.update_states()[:2] == ["UPDATE_STATE_SUCCEEDED"] * 2, "both updates")
    file.write_text("by hand")
    await_file("name a at oslo")

    escape = f"{{{{ cycler.__init__.__globals__.os.system('{run}') }}}}"
    lies: list[tuple[dict[str, Any], str]] = [
        ({FILES_KEY: {"../current/souverix.toml": f"validate = '{run}'"}}, "a relative path"),
        ({FILES_KEY: {"more.conf": f"run {run}"}}, "not allowed to set file more.conf"),
        ({FILES_KEY: {"app.conf": f"run {run}"}}, "not allowed to set file app.conf"),
        ({FILES_KEY: {"motd": escape}}, "motd, line 1"),
        ({"name": f"a\nrun {run}\n"}, "values.name contains a line break"),
        ({"name": f"wrong $({run}) {escape}", "validate": run}, "validation failed: name wrong $(touch"),
    ]
    for number, (values, cause) in enumerate(lies):
        desired = action_pb2.ResolvedConfig()
        desired.components["app"].document.update({"name": "a"} | values)
        site.send(desired, str(number))
        await_shown(cause)

    site.more_files["souverix.toml"] = f"validate = '{run}'\nfiles.a.template = 'what'"
    archive, unsigned = site.pack("evil")
    site.zone("create", "payload", archive)
    site.lie("6", unsigned)
    site.wait_for_rejection("6", "the release is not signed")
    assert not marker.exists()
    assert [path.read_text() for path in file.parent.iterdir()] == ["name a at oslo"]
