"""Concurrent edits beside the real release 0.1.0: while it lags, after its upgrade, and after a rollback."""

import time
from pathlib import Path

import pytest
from google.protobuf.json_format import MessageToDict

from souverix.v1.attention_pb2 import ListAttentionItemsRequest
from souverix.v1.conflict_pb2 import CONFLICT_STATE_OPEN, ListConflictsRequest
from souverix.v1.controller_pb2 import ListControllersRequest
from souverix.v1.policy_pb2 import GetPolicyRequest
from tools.lab.builds import CURRENT_BUILD, Build, build_release
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import eventually

PLANS = (DomainPlan("global", kind="global", level="global", log="sqlite"), DomainPlan("zone", "global", log="sqlite"))

#: The results of `Pair.edit_concurrently`: the later, whole value, and both changes.
ROOT_EDIT, BOTH_EDITS = {"port": 1, "ttl": 60}, {"port": 2, "ttl": 60}


class Pair:
    """A root that runs this build, and a zone whose build changes."""

    def __init__(self, federation: LocalFederation, link: LinkProxy) -> None:
        self._federation, self._link = federation, link

    def ctl(self, domain: str, command: str) -> None:
        result = self._federation.run_ctl(domain, *command.split(), build=self._federation.build_of(f"{domain}/r1"))
        assert result.returncode == 0, result

    def restart_zone(self, build: Build) -> None:
        self._federation.restart("zone/r1", build)
        self._federation.wait_for_version("zone/r1")
        self.wait_for_matching_states()

    def edit_concurrently(self, policy: str) -> None:
        """Creates a policy. During a partition, the zone changes its port, and the root then adds a TTL."""
        self.ctl("zone", f"create policy zone/{policy} --config app:port=1 --yes --wait-durable global")
        self._link.cut()
        self.ctl("zone", f"set policy zone/{policy} --config app:port=2 --yes")
        self.ctl("global", f"set policy zone/{policy} --config app:ttl=60 --yes")
        self._link.heal()

    def read_configuration(self, domain: str, policy: str) -> dict[str, object]:
        with self._federation.client(domain) as client:
            spec = client.call(GetPolicyRequest(name=f"domains/zone/policies/{policy}")).policy.spec
        return MessageToDict(spec.components["app"].configuration)

    def wait_for_configuration(self, policy: str, expected: dict[str, int]) -> None:
        @eventually
        def _() -> None:
            assert [self.read_configuration(domain, policy) for domain in ("global", "zone")] == [expected] * 2

    def wait_for_conflicts(self, domain: str, count: int, *, only_open: bool = True) -> list[str]:
        """Waits until a controller lists a number of conflicts, and returns their IDs."""

        def list_ids() -> list[str]:
            request = ListConflictsRequest(states=[CONFLICT_STATE_OPEN] if only_open else [])
            with self._federation.client(domain) as client:
                names = [conflict.name for conflict in client.fetch_all(request).conflicts]
            assert len(names) == count, names
            return [name.rpartition("/")[2] for name in names]

        return eventually(list_ids)

    def wait_for_item(self, kind: str, *, is_open: bool) -> None:
        @eventually
        def _() -> None:
            with self._federation.client("global") as client:
                items = client.fetch_all(ListAttentionItemsRequest(kinds=[f"ATTENTION_KIND_{kind}"])).items
            assert ["zone-control (0.1.0" in item.cause for item in items] == ([True] if is_open else []), items

    def wait_for_matching_states(self) -> None:
        """Waits until both ends of the link have compared their state digests again, and found no mismatch."""
        since_ms = time.time_ns() // 1_000_000

        def check() -> None:
            for domain, peer in (("global", "zone"), ("zone", "global")):
                with self._federation.client(domain) as client:
                    controllers = client.fetch_all(ListControllersRequest()).controllers
                [verification] = [controller.verification for controller in controllers if controller.domain == peer]
                assert not verification.mismatch
                assert verification.verify_time.ToMilliseconds() >= since_ms

        eventually(check, timeout_s=90)


@pytest.mark.timeout(600)
def test_edits_merge_only_after_the_upgrade_and_stored_merges_survive_a_rollback(tmp_path: Path) -> None:
    old = build_release("0.1.0")
    federation = LocalFederation(tmp_path, PLANS, builds={"zone/r1": old})
    with LinkProxy(federation.address("global")) as link, federation:
        federation.parent_addresses["zone-control"] = [link.endpoint]
        federation.start_all()
        pair = Pair(federation, link)

        pair.wait_for_item("VERSION_SKEW", is_open=True)
        pair.edit_concurrently("mixed")
        [conflict] = pair.wait_for_conflicts("global", 1)
        assert pair.wait_for_conflicts("zone", 1) == [conflict]
        pair.wait_for_configuration("mixed", ROOT_EDIT)
        pair.wait_for_matching_states()

        pair.restart_zone(CURRENT_BUILD)
        pair.wait_for_item("VERSION_SKEW", is_open=False)
        pair.wait_for_configuration("mixed", ROOT_EDIT)
        pair.ctl("zone", f"set conflict {conflict} --winner global-control")

        pair.edit_concurrently("stored")
        pair.wait_for_configuration("stored", BOTH_EDITS)
        pair.wait_for_conflicts("zone", 2, only_open=False)
        pair.wait_for_conflicts("zone", 0)
        pair.ctl("zone", "set conflict --keep-both --all --wait-durable global")
        pair.edit_concurrently("skipped")
        pair.wait_for_configuration("skipped", BOTH_EDITS)
        pair.wait_for_conflicts("global", 3, only_open=False)

        pair.restart_zone(old)
        pair.wait_for_configuration("stored", BOTH_EDITS)
        # 0.1.0 rebuilds its state from the log, and so finds a conflict where this build had none.
        assert pair.read_configuration("zone", "skipped") == ROOT_EDIT
        pair.wait_for_conflicts("zone", 1)
        pair.wait_for_item("UNSTORED_MERGE", is_open=True)

        pair.ctl("global", "set conflict --keep-both --all")
        pair.wait_for_configuration("skipped", BOTH_EDITS)
        pair.wait_for_item("UNSTORED_MERGE", is_open=False)
