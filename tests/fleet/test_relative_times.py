"""A write with a relative time can be retried, although each attempt computes another timestamp."""

import pytest

from tests.fleet.fleet import Fleet


@pytest.mark.parametrize(
    "command",
    [
        "set lifecycle n1 enter-maintenance --reason fan --duration",
        "create exemption zone/old --vulnerability CVE-2099-0012 --reason unreachable --duration",
        "pki revoke user:bob --reason left --issued-before",
        "create token --node n2 --valid-for",
    ],
    ids=["forwarded", "nested", "past", "token"],
)
def test_a_retry_must_repeat_the_relative_time(fleet: Fleet, command: str) -> None:
    fleet.add_node("n1", fleet.add_controller("zone"))
    first = fleet.root.ctl(f"{command} 2h --request-id once -o json").json["receipt"]
    fleet.advance(seconds=5)

    repeated = fleet.root.ctl(f"{command} 2h --request-id once -o json").json["receipt"]

    assert repeated["repeatedRequest"]
    assert repeated["positions"] == first["positions"]
    assert "REQUEST_ID_REUSED" in fleet.root.ctl(f"{command} 3h --request-id once", code=None).err
