"""Simulated hosts are reproducible and resemble machines built from one image."""

from souverix.fleetsim.host import SyntheticHost
from souverix.node.host.inventory import change_digest


def test_simulated_hosts_are_deterministic_and_differ_between_nodes() -> None:
    def fingerprint(node: str, seed: int) -> bytes:
        found = SyntheticHost(node, seed).inventory()
        found.ClearField("boot_time")
        return change_digest(found)

    assert fingerprint("edge-1", 1) == fingerprint("edge-1", 1)
    assert len({fingerprint(f"edge-{number}", 1) for number in range(20)}) == 20


def test_hosts_from_one_image_differ_only_in_boot_measurements() -> None:
    hosts = [SyntheticHost(f"n{number}", 1) for number in range(40)]
    programs = {register.value for host in hosts for register in host.registers() if register.name == "agent.program"}
    boots = {register.value for host in hosts for register in host.registers() if register.name == "boot.id"}
    assert 1 < len(programs) <= 4
    assert len(boots) == 40
