"""The CLI options that set the versions and configurations of components."""

from typing import Any

from souverix.cli.exit_codes import ExitCode
from tests.fleet.fleet import Fleet
from tests.fleet.node_config import delivered_config


def components(fleet: Fleet, policy: str = "global/base") -> Any:
    return fleet.root.ctl(f"get policy {policy} -o json").json["policy"]["spec"]["components"]


def test_a_named_configuration_is_compared_by_key_and_delivered(fleet: Fleet) -> None:
    ctl, node = fleet.root.ctl, fleet.add_node("edge-1")
    ctl("set domain global --observe-only")
    ctl("create policy global/base --config sip:expires=600 --config db.eu:port=1")
    fleet.advance(seconds=3)

    drift = ctl("get drift edge-1").out
    for field in ("components.sip.configuration.expires", 'components."db.eu".configuration.port'):
        assert field in drift
        ctl("describe node edge-1 --why", field)

    ctl("set domain global --no-observe-only")
    fleet.advance(seconds=3)
    assert delivered_config(node, "sip") == {"expires": 600}
    assert delivered_config(node, "db.eu") == {"port": 1}
    assert "desired:" not in ctl("describe node edge-1 --summary").out


def test_options_change_only_the_specified_fields(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl(
        "create policy global/base --version sip=1 --version db=7 --version old=1"
        " --config sip:log.level=info --config sip:kept=1 --config db:replaced=1"
    )

    ctl(
        "set policy global/base --version old= --unset-config sip:log.level"
        " --config sip:inherited=null --config-file db=- --config db:port=1 --config-mode replace",
        stdin="size: 2",
    )

    assert components(fleet) == {
        "sip": {"targetVersion": "1", "configuration": {"kept": 1, "inherited": None}},
        "db": {"targetVersion": "7", "configuration": {"size": 2, "port": 1}},
    }
    assert "REPLACE" in ctl("describe policy global/base").out
    assert "db=7,sip=1" in ctl("get policies").out
    mistyped = ctl("set policy global/base --unset-config spi:kept", code=ExitCode.USAGE)
    assert "no configuration for component spi" in mistyped.err


def test_keys_that_contain_dots_can_be_set_and_unset(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create policy global/base --config-file os=-", stdin="{net.ipv4.ip_forward: 0, vm.swappiness: 60}")

    for option in ("--config os:net.ipv4.ip_forward=1", "--unset-config os:vm.swappiness"):
        assert "quote the key" in ctl(f"set policy global/base {option}", code=ExitCode.USAGE).err
    ctl("""set policy global/base --config 'os:"net.ipv4.ip_forward"=1' --unset-config '"vm.swappiness"'""")

    assert components(fleet) == {"os": {"configuration": {"net.ipv4.ip_forward": 1}}}


def test_unsetting_a_key_that_is_not_set_is_an_error(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("create node n1")
    for verb, resource in (("create", "policy global/base"), ("set", "desired-state n1")):
        ctl(f"{verb} {resource} --config sip:kept=1")
        for key in ("kpet", "kept.no"):
            assert f"cannot unset {key}" in ctl(f"set {resource} --unset-config sip:{key}", code=ExitCode.USAGE).err


def test_component_name_is_optional_when_unambiguous(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    assert "--version NAME=" in ctl("create policy global/base --version 2", code=ExitCode.USAGE).err
    for name in ("sip", "db"):
        node = fleet.add_node(name, settings={"component_type": name, "software_version": "1"})
        ctl(f"set node {name} --tag {name}")
    fleet.advance(seconds=3)
    assert "db or sip" in ctl("create policy global/base --version 2", code=ExitCode.USAGE).err

    ctl("create policy global/base --version 2 --node-tag sip")
    ctl("set policy global/base --config proxy=sip:host")
    ctl("set desired-state db --version 3")
    ctl("set desired-state db --config port=1")
    fleet.advance(seconds=3)

    assert components(fleet) == {"sip": {"targetVersion": "2", "configuration": {"proxy": "sip:host"}}}
    assert {"db=3", "db=1", "sip=2", "sip=1"} <= set(ctl("get nodes -o wide").out.split())
    assert delivered_config(node, "db") == {"port": 1}
    both = ctl("set policy global/base --version 3 --version db=4", code=ExitCode.USAGE)
    assert "db or sip" in both.err


def test_drift_shows_why_a_change_is_delayed(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    fleet.add_node("edge-1").stop()
    fleet.advance(seconds=60)
    ctl("create policy global/base --config app:port=1 --max-unavailable 1")
    ctl("rollout pause global/base")

    assert ["PAUSED", "global/base"] in [line.split()[:2] for line in ctl("get drift edge-1").out.splitlines()]
