"""An example of a test with an earlier release: `builds` selects it for a process, and `restart` replaces it."""

from pathlib import Path

from tools.lab.builds import CURRENT_BUILD, build_release
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan

PLANS = (DomainPlan("global", kind="global", level="global", log="sqlite"), DomainPlan("zone", "global", log="sqlite"))


def test_policy_written_by_0_1_0_survives_an_upgrade(tmp_path: Path) -> None:
    old = build_release("0.1.0")
    with LocalFederation(tmp_path, PLANS, builds={"zone/r1": old}) as federation:
        federation.start_all()
        assert federation.reported_version("zone/r1") == "0.1.0"
        create = ("create", "policy", "zone/sip", "--config=app:port=5060", "--yes")
        federation.run_ctl("zone", *create, build=old).check_returncode()

        federation.restart("zone/r1", CURRENT_BUILD)
        federation.wait_for_version("zone/r1")

        assert "port: 5060" in federation.run_ctl("zone", "get", "policy", "zone/sip", "--output=yaml").stdout
