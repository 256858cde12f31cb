"""With TLS and a real agent: a zone is bound by its autonomy, is retired while it runs, and both ends tell of it."""

from __future__ import annotations

from pathlib import Path

from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

PLANS = [
    DomainPlan("global", kind="global", level="global", log="sqlite"),
    DomainPlan("zone", "global", log="sqlite"),
]


def test_a_running_zone_is_retired_and_goes_on_within_its_autonomy(tmp_path: Path) -> None:
    with LocalFederation(tmp_path, PLANS, secured=True, admins=["user:operator"]) as federation:

        def ctl(at: str, issuer: str) -> Ctl:
            certificate = federation.certificates.leaf(issuer, Kind.USER, "operator")
            name = federation.certificates.server_name(at)
            return Ctl(
                federation.server(at), SOUVERIX_TLS=str(certificate), SOUVERIX_SERVER_NAME=name
            )

        federation.start_all()
        federation.start_agent("zone", "n1")
        top, zone, visitor = ctl("global", "global"), ctl("zone", "zone"), ctl("global", "zone")
        top("wait", "node", "n1", "--for", "mode=LIVE")
        top("set", "authority", "zone", "--autonomy", "isolated,policies")
        wait_until(lambda: "versions" not in zone("get", "authority", "zone").out, "the new flags")
        wait_until(
            lambda: "SETTINGS_DIFFER" in top("get", "attention", "-o", "json").out, "the report"
        )
        visitor("auth", "whoami")

        retire = ("federation", "retire", "zone", "--reason", "site closed", "--yes")
        assert "zone-control is linked" in top.run(*retire).err
        top(*retire, "--force")

        assert "site closed" in top("get", "domains", "--retired").out
        assert not top("--current", "get", "nodes", "-o", "json").json.get("nodes")
        assert "was retired" in visitor.run("auth", "whoami").err
        wait_until(
            lambda: "zone-control goes on calling" in top("get", "attention", "-o", "json").out,
            "the call",
        )
        wait_until(
            lambda: "site closed" in zone("get", "attention", "-o", "json").out, "the refusal"
        )
        zone("create", "policy", "zone/local", "--config", "level=debug")
        refused = zone.run("set", "desired-state", "n1", "--target-version", "2.0")
        assert "no autonomy (can_deploy_versions)" in refused.err
