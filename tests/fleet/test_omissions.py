"""An omission is not an instruction to remove a protection or a node's data."""

import json
from typing import Any

from tests.fleet.fleet import Fleet
from tests.support.builders.signers import Signer


def format_signers(name: str) -> str:
    signer = {"name": name, "publicKeyPem": Signer(name).public_pem, "uses": ["SIGNER_USE_PAYLOAD"]}
    return json.dumps({"signers": [signer]})


def read_spec(fleet: Fleet, kind: str) -> Any:
    return fleet.root.ctl(f"get {kind} global -o json").json["policy"].get("spec", {})


def test_setting_the_signers_does_not_end_enforcement(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("set supply-policy global -f -", stdin=format_signers("first"))
    ctl("set supply-policy global --gate enforce")

    ctl("set supply-policy global -f -", stdin=format_signers("second"))

    assert [signer["name"] for signer in read_spec(fleet, "supply-policy")["signers"]] == ["second"]
    assert "VERSION_NOT_VERIFIED" in ctl("create policy global/sip --version sip=1.0 --yes", code=None).err


def test_only_a_file_that_names_a_restriction_of_a_supply_policy_lifts_it(fleet: Fleet) -> None:
    restrictions = {
        "enforcement": "ENFORCEMENT_MODE_WARN",
        "closed": True,
        "requirements": ["REQUIREMENT_SBOM"],
        "minSlsaBuildLevel": 2,
        "severityLimit": "VULNERABILITY_SEVERITY_HIGH",
    }

    def set_file(content: object, options: str = "") -> Any:
        fleet.root.ctl(f"set supply-policy global -f - {options}", stdin=json.dumps(content))
        return read_spec(fleet, "supply-policy")

    set_file(restrictions | {"allowIncompleteScan": True})
    assert set_file({"spec": {}}) == restrictions
    lifted = {"closed": False, "requirements": [], "min_slsa_build_level": 0, "severityLimit": None}
    assert set_file(lifted) == {"enforcement": "ENFORCEMENT_MODE_WARN"}
    assert set_file({"closed": True}, "--unset gate") == {"closed": True}


def test_setting_an_attestation_policy_keeps_an_omitted_failure_action(fleet: Fleet) -> None:
    ctl = fleet.root.ctl
    ctl("set attestation-policy global --pin files --interval 2h --on-failure quarantine")

    ctl("set attestation-policy global --pin kernel")

    expected_spec = {"pinnedRegisters": ["kernel"], "onFailure": "FAILURE_ACTION_QUARANTINE"}
    assert read_spec(fleet, "attestation-policy") == expected_spec
    ctl("set attestation-policy global --empty-policy")
    assert not read_spec(fleet, "attestation-policy")
