"""A secret is written at the top, for nodes of a zone. Afterwards it is looked for in every file of the federation, in
bundles and audit exports, and in what the command line shows.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tests.process.secret_search import files_with, shows
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

TOP, ZONE = "global", "edge-zone-a1"
#: One node has a component, and the other one keeps its configuration as a file.
GATEWAY, SENSOR = "gw-1", "sensor-1"

FIRST, SECOND = "correct horse battery", "staple it to the wall"
#: A value that is not secret. The search must find it, or it would find no secret either.
PUBLIC = "nothing to hide here"


@dataclass
class Running:
    federation: LocalFederation
    top: Ctl
    #: The directory of the gateway's component.
    component: Path

    def node(self, node: str) -> Any:
        found = self.top("get", "nodes", "--subtree", "-o", "json").json.get("nodes", [])
        return next((each for each in found if each["id"] == node), {})

    def is_active(self, node: str) -> bool:
        return bool(self.node(node)["lifecycle"]["phase"] == "LIFECYCLE_PHASE_ACTIVE")

    def has_key(self, node: str) -> bool:
        """Whether the top knows the node's key for secrets."""
        return "encryptionKey" in self.node(node).get("agentKey", {})

    def is_configured(self, node: str, digest: str) -> bool:
        """Whether the node reports a configuration with this hash."""
        return bool(self.node(node).get("actualState", {}).get("configHash") == digest)


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, log="sqlite"),
    ]
    directory = tmp_path_factory.mktemp("federation")
    federation = LocalFederation(directory, plans, secured=True, admins=["user:operator"])
    component = directory / "gateway"
    component.mkdir()
    settings = directory / "node.toml"
    settings.write_text(
        f"[components.gateway]\nupdater = 'files'\nenvironment = {{ DIRECTORY = '{component}' }}\n"
        "healthy_s = 0.1\ninspect_interval_s = 0.5\n"
    )
    with federation:
        federation.start_all()
        federation.start_agent(ZONE, GATEWAY, "--config", str(settings))
        federation.start_agent(ZONE, SENSOR, "--report-interval", "0.5")
        operator = federation.certificates.leaf(TOP, Kind.USER, "operator")
        top = Ctl(federation.server(TOP), SOUVERIX_TLS=str(operator))
        found = Running(federation, top, component)
        for node in (GATEWAY, SENSOR):
            wait_until(partial(found.has_key, node), f"the key of {node}")
            # Until then, its etag changes by itself.
            wait_until(partial(found.is_active, node), f"{node} active")
        yield found


def test_only_the_nodes_programs_can_read_a_secret(running: Running, tmp_path: Path) -> None:
    top, secret = running.top, tmp_path / "secret"
    top("set", "domain", ZONE, "--drift-correction", "correct")
    given = (f"note={json.dumps(PUBLIC)}", "--secret", f"db.password={secret}")
    for text in (FIRST, SECOND):
        secret.write_text(text + "\n")
        for node in (GATEWAY, SENSOR):
            declared = top("set", "desired-state", node, "--config", *given, "-o", "json")
            assert f"/node/{node}" in declared.err
            digest = declared.json["node"]["desiredState"]["configHash"]
            wait_until(partial(running.is_configured, node, digest), f"{node} configured")
            assert running.node(node)["drift"]["state"] == "DRIFT_STATE_IN_SPEC"

    read = {"gateway/config.json", f"agent-{SENSOR}/config/default.json"}
    handed_over = {f"agent-{GATEWAY}/components/gateway/config.json"}
    assert files_with(running.federation.directory, SECOND) == read | handed_over
    assert files_with(running.federation.directory, FIRST) == set()
    assert json.loads((running.component / "config.json").read_text())["db"]["password"] == SECOND

    export = ("bundle", "export", "--full", "--to", f"{ZONE}-control")
    top(*export, "--out", str(tmp_path / "bundle"))
    top("audit", "export", "--out", str(tmp_path / "audit.svxb"))
    [bundle] = (tmp_path / "bundle").iterdir()
    verbs = (
        ("describe", "node"),
        ("get", "node"),
        ("get", "drift"),
        ("get", "history"),
    )
    seen = [top(*verb, node, "-o", "json").out for verb in verbs for node in (GATEWAY, SENSOR)]
    seen.append(top("get", "audit", "-o", "json").out)
    told = [text.encode() for text in seen]
    told += [bundle.read_bytes(), (tmp_path / "audit.svxb").read_bytes()]
    assert not any(shows(data, text) for data in told for text in (FIRST, SECOND))

    assert shows(bundle.read_bytes(), PUBLIC), "the search looks into bundles"
    for domain in (TOP, ZONE):
        data_dir = running.federation.data_dir(domain).relative_to(running.federation.directory)
        found = files_with(running.federation.directory, PUBLIC)
        assert any(file.startswith(str(data_dir)) for file in found), "and into logs"
