"""`--current` in a zone that is partitioned from its parent."""

from __future__ import annotations

from tests.fleet.fleet import Fleet

READS_OF_INHERITED_POLICIES = (
    "describe supply-policy zone",
    "describe attestation-policy zone",
    "get vulnerabilities --domain zone",
    "get secrets --domain zone",
)


def test_only_reads_of_inherited_policies_fail_in_a_partition(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.advance(seconds=5)
    for command in READS_OF_INHERITED_POLICIES:
        zone.ctl(f"--current {command}")

    fleet.partition(zone)
    fleet.advance(seconds=120)

    assert not [
        command
        for command in READS_OF_INHERITED_POLICIES
        if "policies from global" not in zone.ctl(f"--current {command}", code=None).err
    ]
    zone.ctl("--current get commands --domain zone")
