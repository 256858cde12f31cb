"""`config set-context --domain` derives a controller's server name through an existing context."""

from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import ADMIN, Fleet


def test_a_context_gets_its_server_name_from_the_domain_tree(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone", fleet.add_controller("region", level="regional"))
    set_context = ("config", "set-context", "site", f"--server={zone.address}", f"--tls={fleet.credentials_of(ADMIN)}")
    zone.stop()

    assert "server name zone.region.global.fleet.example" in fleet.ctl(*set_context, "--domain=zone").out

    zone.start()
    assert f"user:{ADMIN}" in fleet.ctl("--context=site", "auth", "whoami").out
    fleet.root.stop()
    assert "server name global.fleet.example" in fleet.ctl(*set_context, "--domain=global", "--context=site").out


def test_no_context_is_saved_for_a_domain_without_a_controller(fleet: Fleet) -> None:
    fleet.root.ctl("create domain cell --parent global")
    set_context = ("config", "set-context", "site", f"--server={fleet.root.address}")

    assert "no controller of domain cell" in fleet.ctl(*set_context, "--domain=cell", code=ExitCode.USAGE).err
    assert "NOT_FOUND" in fleet.ctl(*set_context, "--domain=absent", code=None).err
    assert "site" not in fleet.ctl("config", "get-contexts", "-o", "json").json["contexts"]
