"""Simulated hosts: repeatable, and as alike as those of one image."""

from __future__ import annotations

from souverix.fleetsim.host import SyntheticHost
from souverix.node.host.inventory import change_digest


def test_made_up_hosts_are_the_same_for_the_same_seed_and_differ_between_nodes() -> None:
    def fingerprint(node: str, seed: int) -> bytes:
        found = SyntheticHost(node, seed).inventory()
        found.ClearField("boot_time")
        return change_digest(found)

    assert fingerprint("edge-1", 1) == fingerprint("edge-1", 1)
    assert len({fingerprint(f"edge-{number}", 1) for number in range(20)}) == 20


def test_made_up_hosts_of_one_image_measure_the_same_but_for_their_boot() -> None:
    hosts = [SyntheticHost(f"n{number}", 1) for number in range(40)]
    programs = {
        register.value
        for host in hosts
        for register in host.registers()
        if register.name == "agent.program"
    }
    boots = {
        register.value
        for host in hosts
        for register in host.registers()
        if register.name == "boot.id"
    }
    assert 1 < len(programs) <= 4
    assert len(boots) == 40
