"""Secrets on a node with an updater: only the component can read them, and its output is masked."""

import json
from pathlib import Path

from tests.process.ctl import Ctl, run_controller
from tests.process.secret_search import files_leaking, leaks
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually

ROOT = "global"
PLANS = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]

OLD, CURRENT, OWN = "correct horse battery", "staple it to the wall", "for this node only"
#: The component's health check fails with this password, and prints it.
WRONG = "wrong and printed"
#: A value that is not secret. Finding it proves that the search can look into a file.
PUBLIC = "nothing to hide here"


def test_only_the_component_can_read_its_secrets(tmp_path: Path) -> None:
    searched, settings, log = tmp_path / "federation", tmp_path / "node.toml", tmp_path / "gw.log"
    config = searched / "gateway/config.json"
    config.parent.mkdir(parents=True)
    settings.write_text(f"""\
logs = ["{log}"]
[components.gateway]
updater = "files"
environment = {{ DIRECTORY = "{config.parent}", CHECK = "! grep wrong {config}" }}
healthy_s = 0.1
start_timeout_s = 2
""")

    def secret(key: str, text: str) -> str:
        (tmp_path / "secret").write_text(text)
        return f"--secret=gateway:{key}={tmp_path / 'secret'}"

    with LocalFederation(searched, PLANS) as federation:
        federation.configure(ROOT, 'backup.encrypt_to = ""')
        federation.start_all()
        federation.start_agent(ROOT, "gw", "--config", str(settings))
        ctl = Ctl.at(federation, ROOT)
        ctl("wait", "node", "gw", "--for", "phase=ACTIVE")
        eventually(lambda: ctl("set", "desired-state", "gw", secret("own", OWN), f"--config=gateway:note={PUBLIC}"))
        for verb, password in (("create", OLD), ("set", CURRENT)):
            ctl(verb, "policy", "global/base", secret("password", password))
            ctl("command", "apply-desired", "gw", "--wait")
            assert json.loads(config.read_text()) == {"password": password, "own": OWN, "note": PUBLIC}
            ctl("wait", "node", "gw", "--for", "drift.state=IN_SPEC")

        ctl("set", "policy", "global/base", secret("password", WRONG))
        failed = ctl("command", "apply-desired", "gw", "--wait", "-o", "json", code=1).out
        assert "ROLLED_BACK" in failed.upper()
        assert "[secret]" in failed
        assert json.loads(config.read_text())["password"] == CURRENT

        log.write_text(f"AUTH {CURRENT}, previously {OLD}")
        ctl("command", "collect-logs", "gw", "--wait")
        archive = searched / "logs.tar.gz"
        eventually(lambda: ctl("get", "blob", "gw", "--name", "logs", "--out", str(archive)))
        assert leaks(archive.read_bytes(), "AUTH [secret], previously [secret]")

        ctl("backup", "create", "--out", str(searched / "backup.tar"))
        run_controller("support-bundle", f"--config={federation.config_path(ROOT)}", f"--out={searched}/support.tar.gz")
        assert (searched / "support.tar.gz").exists()
        (searched / "node.json").write_text(ctl("describe", "node", "gw", "-o", "json").out)

        @eventually
        def _() -> None:
            readers = {"gateway/config.json", "agent-gw/components/gateway/config.json"}
            assert files_leaking(searched, CURRENT) == files_leaking(searched, OWN) == readers
            assert files_leaking(searched, OLD) == files_leaking(searched, WRONG) == set()

        assert "backup.tar" in files_leaking(searched, PUBLIC)
