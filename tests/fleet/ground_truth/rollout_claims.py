"""Compares the status of rollouts and jobs with what the nodes have really installed or run.

Every release has a new version, so a version identifies the rollout that installed it. Progress counts carry no time,
so they are compared with everything that has happened so far. This module imports only the API's messages from the
product.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import grpc

from souverix.v1 import node_pb2, policy_pb2, rollout_pb2
from tests.fleet.ground_truth.claims import AS_OF_TOLERANCE_S, FalseClaim
from tests.fleet.ground_truth.truth import PARENTS, Truth
from tools.lab.stubs import Stub

POLICY = "domains/global/policies/app"

#: The counts of nodes that are claimed to have installed the release or run the job.
_UPDATED_COUNTS = ("soaking", "succeeded", "unchanged")

#: The counts with which a completed rollout admits that nodes were not updated.
_ADMITTED_COUNTS = ("failed", "overridden")


class RolloutChecker:
    """Checks the rollouts that one replica shows. `observer` is the domain of its controller."""

    def __init__(self, truth: Truth, observer: str, api: Stub) -> None:
        self._truth, self._observer, self._api = truth, observer, api

    def check_claims(self) -> None:
        """Raises `FalseClaim` if a rollout state, a progress count or a node's step is false."""
        for node_id in self._truth.homes:
            with _ignore_unknown():
                node = self._api.GetNode(node_pb2.GetNodeRequest(name=f"nodes/{node_id}")).node
                for step in node.steps:
                    self._check_step(node_id, step)
        for name in (POLICY, *self._truth.job_start_s):
            with _ignore_unknown():
                rollout = self._api.GetRollout(rollout_pb2.GetRolloutRequest(name=name)).rollout
                if rollout.HasField("strategy"):
                    self._check_rollout(name, rollout)

    def _check_step(self, node_id: str, step: node_pb2.NodeStep) -> None:
        if step.state not in ("soaking", "succeeded"):
            return
        version = "".join(component.version for component in step.components)
        self._require(
            self._has_done(node_id, step.source, version),
            f"step: {node_id} is {step.state}, but never ran {version or step.source}",
            step,
        )
        if version:
            states = self._truth.get_states(node_id, 0.0, time.time())
            self._require(
                any(state.is_healthy for state in states if state.version == version),
                f"step: {node_id} is {step.state}, but was never healthy on {version}",
                step,
            )

    def _check_rollout(self, name: str, rollout: rollout_pb2.Rollout) -> None:
        # The summary describes the latest revision, such as "app 2", or "app 3; merge of 2-… and 2-…".
        version, truth = rollout.summary.removeprefix("app ").partition(";")[0], self._truth
        # A controller in an air-gapped site answers with the site's share.
        scope = _get_subtree(rollout.share_domain or "global")
        selected = {node for node, homes in truth.homes.items() if homes & scope}
        candidates = set(selected)
        if name == POLICY and rollout.state == rollout_pb2.ROLLOUT_STATE_ABORTED:
            # The counts then describe the rollback, which a node that still runs the aborted version has not made.
            candidates -= {node for node in candidates if self._get_version(node) == version}
            version = self._read_declared_versions()[rollout.target_revision]
        done = {node for node in candidates if self._has_done(node, name, version)}
        # A domain keeps counting a node until it learns that the node has left.
        true_count = sum(len(truth.homes[node_id]) for node_id in done)
        claimed_count = _count(rollout, _UPDATED_COUNTS)
        self._require(
            claimed_count <= true_count,
            f"updated count: {claimed_count} in {name}, but only {sorted(done)} were updated",
            rollout,
        )
        sites = self._api.ExplainRollout(rollout_pb2.ExplainRolloutRequest(name=name)).sites
        for site in sites:
            self._check_site(name, site)
        if rollout.state == rollout_pb2.ROLLOUT_STATE_COMPLETED:
            missed = selected - done - truth.displaced_nodes
            admitted_count = _count(rollout, _ADMITTED_COUNTS) + sum(
                getattr(site.nodes, field) for site in sites for field in _ADMITTED_COUNTS
            )
            self._require(len(missed) <= admitted_count, f"completed: {name} has not reached {sorted(missed)}", rollout)

    def _check_site(self, name: str, site: rollout_pb2.RolloutSite) -> None:
        """Checks the last known result of an air-gapped site."""
        truth = self._truth
        horizon_s = truth.horizons[self._observer].get(site.domain, 0.0)
        self._require(
            site.state_time.ToMilliseconds() / 1000 <= horizon_s + AS_OF_TOLERANCE_S,
            f"age: the result of {name} in {site.domain} cannot have arrived yet",
            site,
        )
        version = self._read_declared_versions().get(site.revision, "") if site.revision else ""
        # After an abort, the counts describe a rollback whose target the result does not name.
        if name == POLICY and (not version or site.state == rollout_pb2.ROLLOUT_STATE_ABORTED):
            return
        subtree = _get_subtree(site.domain)
        true_count = sum(
            len(homes & subtree) for node_id, homes in truth.homes.items() if self._has_done(node_id, name, version)
        )
        self._require(
            sum(getattr(site.nodes, field) for field in _UPDATED_COUNTS) <= true_count,
            f"updated count: at most {true_count} in {name} at {site.domain}",
            site,
        )

    def _get_version(self, node_id: str) -> str:
        """Returns the version that a node really runs."""
        return self._truth.get_states(node_id, 0.0, time.time())[-1].version

    def _read_declared_versions(self) -> dict[str, str]:
        reply = self._api.ListPolicyRevisions(policy_pb2.ListPolicyRevisionsRequest(name=POLICY))
        return {revision.id: revision.spec.components["app"].target_version for revision in reply.revisions}

    def _has_done(self, node_id: str, source: str, version: str) -> bool:
        """Returns whether a node has restarted since the job `source` was created, or else has ever run `version`."""
        if source in self._truth.job_start_s:
            return self._truth.last_restart_s[node_id] >= self._truth.job_start_s[source]
        states = self._truth.get_states(node_id, 0.0, time.time())
        return any(state.version == version for state in states)

    def _require(self, is_true: bool, message: str, response: object) -> None:
        if not is_true:
            raise FalseClaim(f"{message} (at {self._observer})\n{response}")


def _get_subtree(domain: str) -> set[str]:
    return {domain}.union(*(_get_subtree(child) for child in PARENTS if PARENTS[child] == domain))


def _count(rollout: rollout_pb2.Rollout, fields: tuple[str, ...]) -> int:
    return sum(getattr(wave, field) for wave in rollout.waves for field in fields)


@contextmanager
def _ignore_unknown() -> Iterator[None]:
    """Skips a resource that the controller does not know or does not show, because that claims nothing."""
    try:
        yield
    except grpc.RpcError as error:
        if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.PERMISSION_DENIED):
            raise
