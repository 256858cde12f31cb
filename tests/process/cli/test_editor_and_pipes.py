"""`souverixctl` with other programs: an editor, and the reader of a pipe."""

from pathlib import Path

from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan

ROOT = "global"
PLANS = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]


def test_a_piped_watch_prints_the_change_that_an_editor_makes(tmp_path: Path) -> None:
    with LocalFederation(tmp_path, PLANS) as federation:
        federation.start_all()
        ctl = Ctl.at(federation, ROOT, EDITOR="sed -i s/1.0.0/1.1.0/")
        ctl("create", "policy", "global/base", "--version", "app=1.0.0")

        with ctl.start("get", "policies", "-w") as table, ctl.start("get", "policies", "-w", "-o", "json") as documents:
            try:
                for watch in (table, documents):
                    assert any("1.0.0" in line for line in watch.stdout or ())
                ctl("edit", "policy", "global/base")
                for watch in (table, documents):
                    assert any("1.1.0" in line for line in watch.stdout or ())
            finally:
                table.terminate()
                documents.terminate()
