"""Releases with a real agent: firmware delivery, immutable versions, and platform mismatches."""

import io
import json
import os
import tarfile
from pathlib import Path

from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until


def test_node_installs_the_content_for_its_platform_or_stays_unchanged(tmp_path: Path) -> None:
    settings = ""
    for name in ("app", "dock"):
        (tmp_path / name).mkdir()
        settings += f'[components.{name}]\nupdater = "files"\nhealthy_s = 0.1\n'
        settings += f'environment = {{ DIRECTORY = "{tmp_path / name}" }}\n'
    (tmp_path / "node.toml").write_text(settings)
    library = {"referenceType": "purl", "referenceLocator": "pkg:maven/org.example/logger@2.14.1"}
    sbom = {"spdxVersion": "SPDX-2.3", "packages": [{"name": "logger", "externalRefs": [library]}]}
    (tmp_path / "sbom.json").write_text(json.dumps(sbom))

    def packed(text: str) -> str:
        with tarfile.open(tmp_path / f"{text}.tar", "w") as archive:
            entry = tarfile.TarInfo("what")
            entry.size = len(text)
            archive.addfile(entry, io.BytesIO(text.encode()))
        return str(tmp_path / f"{text}.tar")

    def runs(component: str, text: str) -> bool:
        file = tmp_path / component / "current/what"
        return file.exists() and file.read_text() == text

    plan = DomainPlan("global", kind="global", level="global", log="sqlite")
    with LocalFederation(tmp_path / "federation", [plan]) as federation:
        federation.start_all()
        federation.start_agent("global", "n1", "--config", str(tmp_path / "node.toml"))
        ctl = Ctl.at(federation, "global")

        def create(name: str, kind: str, version: str, *content: str) -> str:
            details = ("--kind", kind, "--component", name.partition("-")[0], "--component-version", version)
            return ctl.run("create", "artifact", f"global/{name}", *details, *content).err

        foreign = f"--platform=s390x={packed('foreign')}"
        create("dock-2", "firmware", "2.0", "--payload", packed("firmware"))
        create(
            "app-2-0",
            "files",
            "2.0",
            f"--sbom={tmp_path / 'sbom.json'}",
            foreign,
            f"--platform={os.uname().machine}={packed('tested')}",
        )
        assert "releases are immutable" in create("app-2", "files", "2.0", "--payload", packed("untested"))
        create("app-3", "files", "3.0", foreign)
        wait_until(lambda: " LIVE " in ctl.run("get", "node", "n1").out, "the node")
        ctl("set", "domain", "global", "--drift-correction", "correct")
        ctl("set", "desired-state", "n1", "--version", "app=2.0", "--version", "dock=2.0")
        wait_until(lambda: runs("app", "tested") and runs("dock", "firmware"), "both releases")
        wait_until(
            lambda: {"n1", "AFFECTED", "app"} <= {*ctl("get", "affected-nodes", "logger", "<2.17").out.split()},
            "the library in the SBOM of what the node has measured",
        )
        wait_until(
            lambda: "running version of these components: dock\n" in ctl("get", "sboms", "n1").err, "the lineage"
        )

        assert "is in use" in ctl.run("delete", "artifact", "global/dock-2").err
        ctl("delete", "artifact", "global/dock-2", "--force")
        ctl("set", "desired-state", "n1", "--version", "app=3.0")
        reported = "version 3.0 is blocked: domains/global/artifacts/app-3 supports only s390x"
        wait_until(lambda: reported in ctl("get", "node", "n1", "-o", "json").out, "the node's report")
        assert runs("app", "tested")
        assert runs("dock", "firmware")
