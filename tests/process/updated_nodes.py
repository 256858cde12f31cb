"""Runs real agents with the `files` updater, and inspects their disks and their rollout status."""

import io
import json
import tarfile
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually, wait_until

TOP = DomainPlan("global", kind="global", level="global", log="sqlite")

#: A component is healthy unless its release has the file `bad`.
CHECK = "test ! -e current/bad"


def pack(archive: Path, files: Mapping[str, str]) -> str:
    """Writes a tar archive of text files, and returns its path."""
    with tarfile.open(archive, "w") as packed:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            packed.addfile(entry, io.BytesIO(text.encode()))
    return str(archive)


@dataclass
class Rollout:
    """A rollout as `souverixctl` shows it."""

    ctl: Ctl
    name: str
    is_job: bool = False

    def do(self, verb: str, *options: str) -> str:
        return self.ctl("rollout", verb, self.name, *["--job"] * self.is_job, *options).out

    def undo(self) -> Rollout:
        self.do("undo")
        return self

    def revisions(self) -> list[str]:
        """The revision IDs, newest first."""
        return [revision["id"] for revision in json.loads(self.do("history", "-o", "json"))["revisions"]]

    def status(self) -> tuple[str, dict[str, int]]:
        """The state, and the numbers of nodes in all waves."""
        rollout = json.loads(self.do("status", "-o", "json"))["rollout"]
        counts = sum(map(Counter, rollout.get("waves", [])), Counter[str]())
        del counts["succeededDomains"]
        return rollout.get("state", "").removeprefix("ROLLOUT_STATE_"), dict(counts)

    def wait_for_state(self, state: str, **counts: int) -> None:
        """Waits for a state with exactly these numbers of nodes."""
        try:
            wait_until(lambda: self.status() == (state, counts), f"{state} with {counts}")
        except AssertionError as error:
            error.add_note(self.do("status"))
            raise

    def wait_for_explanation(self, advice: str, nodes: Mapping[str, str] = {}) -> dict[str, str]:
        """Waits for the advice, and the state of each node that is not updated. Returns the reasons of these nodes."""

        def check() -> dict[str, str]:
            status = json.loads(self.do("status", "-o", "json"))
            explanations = status.get("nodes", [])
            states = {node["node"]: node["state"] for node in explanations}
            assert (status["advice"], states) == (f"ADVICE_{advice}", nodes), status
            return {node["node"]: node.get("reason", "") for node in explanations}

        return eventually(check)


@dataclass
class Node:
    """A machine with one directory for each component."""

    federation: LocalFederation
    id: str

    @property
    def directory(self) -> Path:
        return self.federation.directory / self.id

    def start(self) -> None:
        settings = str(self.directory / "node.toml")
        self.federation.start_agent(TOP.domain, self.id, "--config", settings)

    def stop(self) -> None:
        self.federation.processes.pop(f"agent/{self.id}").stop()

    def file(self, name: str, component: str = "app") -> Path:
        """A file of the active release."""
        return self.directory / component / "current" / name

    def runs(self, component: str = "app") -> str:
        """Returns the name and version in the active release, such as "app 1.0"."""
        try:
            return self.file("what", component).read_text()
        except FileNotFoundError:
            return ""

    def wait_for_version(self, version: str, component: str = "app") -> None:
        wanted = f"{component} {version}"
        wait_until(lambda: self.runs(component) == wanted, f"{wanted} on {self.id}")

    def starts(self) -> list[str]:
        """The releases that the updater has started, in their order."""
        return (self.directory / "starts").read_text().splitlines()

    def configuration(self) -> Any:
        file = self.directory / "app/config.json"
        return json.loads(file.read_text()) if file.exists() else None


@dataclass
class AgentSite:
    """One test's domain at a shared controller."""

    federation: LocalFederation
    domain: str
    ctl: Ctl
    nodes: list[Node] = field(default_factory=list)
    policies: set[str] = field(default_factory=set)

    def add_node(self, *components: str, check: str = CHECK, settings: str = "", updater: str = "files") -> Node:
        """Starts a node with version 1.0 of its components preinstalled. The default component is `app`."""
        node = Node(self.federation, f"{self.domain}-{len(self.nodes) + 1}")
        text, components = settings, components or ("app",)
        for component in components:
            directory = node.directory / component
            (directory / "releases/1.0").mkdir(parents=True)
            (directory / "releases/1.0/what").write_text(f"{component} 1.0")
            (directory / "current").symlink_to("releases/1.0")
            text += f"""\
[components.{component}]
updater = "{updater}"
inspect_interval_s = 0.5
start_timeout_s = 1
healthy_s = 0.1
[components.{component}.environment]
DIRECTORY = '{directory}'
CHECK = '{check}'
MUTABLE = ''
RESTART = 'echo "$(cat current/what)" >> ../starts'
"""
        (node.directory / "node.toml").write_text(text)
        (node.directory / "starts").touch()
        self.ctl("create", "node", node.id, "--domain", self.domain, "--component-type", components[0])
        self.nodes.append(node)
        node.start()
        return node

    def await_nodes(self, node_filter: str, *nodes: Node) -> None:
        """Waits until exactly these nodes match a filter."""
        query = ("get", "nodes", "--domain", self.domain, "--filter", node_filter, "-o", "json")
        ids = {node.id for node in nodes}
        wait_until(
            lambda: {node["id"] for node in self.ctl(*query).json.get("nodes", [])} == ids, f"{ids} with {node_filter}"
        )

    def await_reports(self) -> None:
        self.await_nodes("mode = LIVE AND version = 1.0 AND health = OK", *self.nodes)

    def take_offline(self, node: Node) -> None:
        node.stop()
        self.await_nodes("mode != LIVE AND mode != DELAYED", node)

    def pack(self, version: str, component: str = "app", **files: str) -> str:
        archive = self.federation.directory / f"{self.domain}.tar"
        return pack(archive, {"what": f"{component} {version}", **files})

    def offer(self, version: str, component: str = "app", *options: str, **files: str) -> None:
        self.publish(self.pack(version, component, **files), version, component, *options)

    def publish(self, payload: str, version: str, component: str = "app", *options: str) -> None:
        self.ctl(
            *("create", "artifact", f"{self.domain}/{component}-{version.replace('.', '-')}"),
            *("--kind", "files", "--component", component, "--component-version", version),
            *("--payload", payload, *options),
        )

    def roll_out(self, policy: str, *options: str, soak_time: str = "200ms") -> Rollout:
        """Creates or edits a staged policy."""
        verb = "set" if policy in self.policies else "create"
        self.ctl(verb, "policy", f"{self.domain}/{policy}", "--soak-time", soak_time, *options)
        self.policies.add(policy)
        return Rollout(self.ctl, f"{self.domain}/{policy}")

    def adopt(self) -> None:
        """Declares the preinstalled version in the policy `app`, so that later revisions have a rollback target."""
        self.await_reports()
        self.roll_out("app", "--version", "app=1.0").wait_for_state("COMPLETED", unchanged=len(self.nodes))

    def run_job(self, job: str, action: str) -> Rollout:
        name = f"{self.domain}/{job}"
        self.ctl("create", "job", name, "--action", action, "--soak-time", "200ms")
        return Rollout(self.ctl, name, is_job=True)


@contextmanager
def new_site(federation: LocalFederation, domain: str) -> Iterator[AgentSite]:
    """Creates a domain, and stops its agents afterwards."""
    site = AgentSite(federation, domain, Ctl.at(federation, TOP.domain))
    site.ctl("create", "domain", domain, "--parent", TOP.domain, "--kind", "edge-zone")
    try:
        yield site
    finally:
        for node in site.nodes:
            if f"agent/{node.id}" in federation.processes:
                node.stop()
