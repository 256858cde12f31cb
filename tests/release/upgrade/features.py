"""Uses the next release's field, role and event type, and checks how each build treats them.

This process has the current schema, so it sends and reads the new fields by number.
"""

import re
from collections.abc import Collection
from typing import Any

import pytest
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from souverix.client import ApiError
from souverix.v1 import access_pb2, attention_pb2, policy_pb2
from tests.release.upgrade.builds import INSPECTOR_ROLE, NOTE_FIELD, OWNER_FIELD
from tests.release.upgrade.mixed_cluster import MixedCluster
from tools.chaos.cluster import ALL_REPLICAS
from tools.chaos.schedule import ROOT, SITE, ZONE
from tools.lab.builds import CURRENT_BUILD, Build

OWNER, NOTE = b"team-a", b"reviewed"
#: The resources that use the field, the event type and the role.
SUBJECTS = ("policies/owned", "policies/noted", "bindings/inspectors")

_LENGTH_DELIMITED = 2


def _build_requests(domain: str, id_suffix: str = "") -> dict[str, Any]:
    """Returns the requests that create `SUBJECTS`, by the name of the feature that each uses."""
    owned = policy_pb2.PolicySpec.FromString(bytes([OWNER_FIELD << 3 | _LENGTH_DELIMITED, len(OWNER)]) + OWNER)
    owned.components["owned"].configuration["port"] = 5060
    noted = policy_pb2.PolicySpec(tags=["unused"], labels={"note": NOTE.decode()})
    binding = {"role": INSPECTOR_ROLE, "members": ["user:ida"]}
    return {
        "PolicySpec.owner": policy_pb2.CreatePolicyRequest(domain=domain, policy_id=f"owned{id_suffix}", spec=owned),
        "policy_note": policy_pb2.CreatePolicyRequest(domain=domain, policy_id=f"noted{id_suffix}", spec=noted),
        "ROLE_INSPECTOR": access_pb2.CreateRoleBindingRequest(
            domain=domain, binding_id=f"inspectors{id_suffix}", spec=binding
        ),
    }


def _read_unknown_fields(message: Message) -> dict[int, bytes]:
    fields = UnknownFieldSet(message)
    return {fields[index].field_number: fields[index].data for index in range(len(fields))}


def create_resources(cluster: MixedCluster, domain: str, *, allow_version_skew: bool = False) -> None:
    """Creates one resource with each new feature, at the domain's own controller."""
    for request in _build_requests(domain).values():
        cluster.write(domain, request, allow_version_skew=allow_version_skew)


def delete_resources(cluster: MixedCluster, domain: str) -> None:
    """Deletes those resources at the domain's own controller, without an override."""
    owned, noted, binding = (f"domains/{domain}/{subject}" for subject in SUBJECTS)
    cluster.write(domain, policy_pb2.DeletePolicyRequest(name=owned))
    cluster.write(domain, policy_pb2.DeletePolicyRequest(name=noted))
    cluster.write(domain, access_pb2.DeleteRoleBindingRequest(name=binding))


def assert_rejected(cluster: MixedCluster, lagging: Collection[str]) -> None:
    """Asserts that the root rejects each new feature, and names exactly the controllers of the `lagging` domains."""
    for feature, request in _build_requests(ROOT, "-rejected").items():
        with pytest.raises(ApiError, match=feature) as rejection:
            cluster.write(ROOT, request)
        assert rejection.value.reason == "VERSION_SKEW", rejection.value
        named = re.findall(r"(\w+)-control \(", str(rejection.value))
        assert set(named) == set(lagging), f"the rejection names the wrong controllers: {rejection.value}"


def assert_replicated(cluster: MixedCluster, domains: Collection[str]) -> None:
    """Asserts that all recipients hold the resources of `domains` intact, and that only old builds report them."""
    revisions: dict[str, tuple[str, ...]] = {}
    for replica, build in cluster.builds.items():
        is_old = build == CURRENT_BUILD
        received = [domain for domain in domains if {domain, ALL_REPLICAS[replica][0]} != {ZONE, SITE}]
        with cluster.replica_client(replica) as client:
            for domain in received:
                owned = client.call(policy_pb2.GetPolicyRequest(name=f"domains/{domain}/policies/owned")).policy
                assert _read_unknown_fields(owned.spec) == {OWNER_FIELD: OWNER}, f"{replica} has lost the field"
                revision = (owned.etag, owned.latest_revision, owned.current_revision)
                assert revisions.setdefault(domain, revision) == revision, f"{replica} has {revision}, not {revisions}"
                noted = client.call(policy_pb2.GetPolicyRequest(name=f"domains/{domain}/policies/noted")).policy
                assert is_old or _read_unknown_fields(noted) == {NOTE_FIELD: NOTE}, f"{replica} has lost the event"
            bindings = client.fetch_all(access_pb2.ListRoleBindingsRequest(member="user:ida")).bindings
            items = client.fetch_all(attention_pb2.ListAttentionItemsRequest()).items

        roles = {binding.domain: int(binding.spec.role) for binding in bindings}
        assert roles == dict.fromkeys(received, INSPECTOR_ROLE), f"{replica} has the roles {roles}"
        reported = {
            item.cause.split()[0] for item in items if item.kind == attention_pb2.ATTENTION_KIND_UNSUPPORTED_DATA
        }
        expected = {f"domains/{domain}/{subject}" for domain in received for subject in SUBJECTS if is_old}
        assert reported == expected, f"{replica} reports {sorted(reported - expected)}, but not {expected - reported}"


def edit_at_old_controller(cluster: MixedCluster, domain: str) -> None:
    """Changes one field of the policy that has an owner, and asserts that replacing its whole spec is rejected."""
    policy = policy_pb2.Policy(name=f"domains/{domain}/policies/owned", spec={"version": "edited"})
    cluster.write(domain, policy_pb2.UpdatePolicyRequest(policy=policy, update_mask={"paths": ["spec.version"]}))
    with pytest.raises(ApiError, match="would erase"):
        cluster.write(domain, policy_pb2.UpdatePolicyRequest(policy=policy, update_mask={"paths": ["spec"]}))


def edit_with_both_clis(cluster: MixedCluster, next_build: Build) -> None:
    """Applies a policy with an owner using the new CLI, and asserts that the old CLI refuses to erase the owner."""
    old_file, new_file = cluster.directory / "old.yaml", cluster.directory / "new.yaml"
    old_file.write_text(f"policy:\n  name: domains/{ROOT}/policies/applied\n  spec:\n    tags: [unused]\n")
    new_file.write_text(f"{old_file.read_text()}    owner: team-b\n")

    def expect(build: Build, command: str, output: str, *, fails: bool = False) -> None:
        result = cluster.cluster.federation.run_ctl(ROOT, *command.split(), build=build)
        assert output in result.stdout + result.stderr, result
        assert bool(result.returncode) == fails, result

    expect(next_build, f"apply --yes -f {new_file}", "requires feature level", fails=True)
    expect(next_build, f"--allow-version-skew apply --yes -f {new_file}", "")
    for command in (f"export {cluster.directory / 'export'}", f"diff -f {old_file}", f"apply --yes -f {old_file}"):
        expect(CURRENT_BUILD, command, "would be lost", fails=True)
    expect(CURRENT_BUILD, f"set policy {ROOT}/applied --config app:port=1 --yes", "")
    expect(next_build, f"get policy {ROOT}/applied -o yaml", "owner: team-b")
    cluster.write(ROOT, policy_pb2.DeletePolicyRequest(name=f"domains/{ROOT}/policies/applied"))
