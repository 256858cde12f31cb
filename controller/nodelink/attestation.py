"""Requests attestation statements from nodes when they connect, periodically, and on demand.

The statements are evaluated in `controller/fleet/attestation`.
"""

import asyncio
import logging
import random
import secrets
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import numpy as np

from controller.fleet.attestation.boot_rules import KERNEL, ReleasedPrograms
from controller.fleet.attestation.challenges import CHALLENGE_TTL_S, Challenge, Challenges
from controller.fleet.attestation.counters import LastCounters
from controller.fleet.attestation.policy import resolve_attestation_policy
from controller.fleet.attestation.quotes import read_known_boot, verify_challenge_response
from controller.fleet.attestation.record import Submission, decide_attestation, find_pending_trigger_ms
from controller.fleet.attestation.statement import StatementRejected
from controller.fleet.attestation.states import AttestationEvidence, Integrity
from controller.fleet.commands.targets import delivered_domains
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.state_view import find_node_placement
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.nodelink.attestation_results import RejectionAuditQueue, draft_decision, draft_rejections
from controller.nodelink.budgets import NodeBudgets
from controller.nodelink.link import Link
from controller.nodelink.links import Links
from controller.nodelink.planned_updates import PlannedApply, record_planned_updates
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.deadline_queue import DeadlineQueue
from controller.scheduling.polling import until_next_poll_s
from federation.events.aspects import (
    ARTIFACT,
    ARTIFACT_VERDICT,
    ATTESTATION_POLICY,
    ATTESTATION_TRIGGER,
    EXISTENCE,
    SUPPLY_POLICY,
)
from federation.events.chain import Verifier
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.recovery import Action
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import DIGEST_BYTES, Attester

_log = logging.getLogger(__name__)

#: Number of challenges or statements to process before yielding to other tasks. A batch takes tens of milliseconds.
BATCH_SIZE = 16

#: A challenge is sent up to this fraction of the interval early, to spread out nodes that connected together.
JITTER = 0.1

#: Interval between scans for expired attestations. Reads check expiry themselves and do not depend on the scan.
SWEEP_INTERVAL_S = 5.0


class _ChallengeResponse(NamedTuple):
    """A statement and the challenge it answers. `source` is the address of the node's agent."""

    challenge: Challenge
    domain: str
    statement: nodelink_pb2.AttestationStatement
    source: str


class AttestationScheduler:
    """Requests and records the attestations of connected nodes while this replica is the leader."""

    def __init__(self, replica: Replica, links: Links, verifier: Verifier, budgets: NodeBudgets) -> None:
        self._budgets = budgets
        self._replica = replica
        self._links = links
        self._verifier = verifier
        self._challenges = Challenges()
        self._counters = LastCounters()
        #: Cached until an artifact changes. Each sweep also clears the cache, because artifact verdicts expire.
        self._released_programs: ReleasedPrograms | None = None
        self._rejections = RejectionAuditQueue(time.monotonic())
        #: Contains at most one answer per node, because an answer consumes its challenge.
        self._responses: deque[_ChallengeResponse] = deque()
        #: When each connected node is due for its next challenge.
        self._deadlines: DeadlineQueue[str] = DeadlineQueue()
        self._wake_event = asyncio.Event()

    # Link callbacks.

    def link_opened(self, link: Link) -> None:
        """Schedules an immediate attestation challenge for a connected node.

        Does nothing while the node is replaying its backlog. The method is called again when the replay has finished.
        """
        if link.session.is_unlocked:
            link.awaits_challenge = True
            self._schedule_challenge(link.node, time.monotonic())

    def link_closed(self, link: Link) -> None:
        """Drops the open and scheduled challenges of a node that has disconnected."""
        self._challenges.drop(link.node)
        self._deadlines.drop(link.node)

    def on_statement(self, link: Link, statement: nodelink_pb2.AttestationStatement, source: str) -> None:
        """Queues a statement for verification, or rejects it if it matches no open challenge on this link."""
        nonce, now_s = statement.nonce, time.monotonic()
        try:
            challenge = self._challenges.consume(link.node, link.session.token, nonce, now_s)
        except StatementRejected as error:
            self._reject(link.node, link.domain, error, source)
            return
        self._responses.append(_ChallengeResponse(challenge, link.domain, statement, source))
        self._wake_event.set()

    # Main loop.

    async def run(self, journal: Journal) -> None:
        """Requests attestations until cancelled."""
        self._challenges.clear()
        self._responses.clear()
        self._deadlines.clear()
        self._counters, self._released_programs = LastCounters(), None
        with self._replica.changes.listen(self._on_commit):
            for link in self._links:
                self.link_opened(link)
            next_sweep_s = time.monotonic() + SWEEP_INTERVAL_S
            while True:
                self._wake_event.clear()
                now_s = time.monotonic()
                self._send_due_challenges(now_s)
                submissions = self._collect_timeouts(now_s) + self._verify_responses()
                if now_s >= next_sweep_s:
                    next_sweep_s, self._released_programs = now_s + until_next_poll_s(SWEEP_INTERVAL_S), None
                    submissions += self._collect_expired()
                await self._commit_results(journal, submissions)
                if rejections := self._rejections.drain():
                    await commit(journal, partial(draft_rejections, rejections=rejections))
                # Yield explicitly, because the wait below may return without suspending.
                await asyncio.sleep(0)
                await self._wait(next_sweep_s)

    async def _wait(self, until_s: float) -> None:
        """Sleeps until `until_s`, until a challenge is due or expires, or until new work arrives."""
        if self._responses:
            return
        next_challenge_s = self._deadlines.next_deadline()
        if next_challenge_s is not None and not self._challenges.is_full:
            until_s = min(until_s, next_challenge_s)
        next_expiry_s = self._challenges.next_expiry_s()
        if next_expiry_s is not None:
            until_s = min(until_s, next_expiry_s)
        try:
            async with asyncio.timeout(max(0.0, until_s - time.monotonic())):
                await self._wake_event.wait()
        except TimeoutError:
            return

    @listens_to(Topic.AUTHORITY_CHANGES, ATTESTATION_TRIGGER, ATTESTATION_POLICY, SUPPLY_POLICY, "artifacts/")
    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        """Schedules challenges after a commit that changes the attestation requirements or requests an attestation."""
        for key in applied_commit.select_keys(ATTESTATION_TRIGGER):
            link = self._links.get(key.subject.partition("/")[2])
            if link is not None:
                self.link_opened(link)
        policy_of = partial(resolve_attestation_policy, self._replica.state)
        if applied_commit.authority_changed or applied_commit.select_keys(ATTESTATION_POLICY):
            self._challenge_domains(lambda domain: policy_of(domain).has_expectations)
        elif self._affects_boot_programs(applied_commit):
            self._challenge_domains(lambda domain: KERNEL in policy_of(domain).boot_rules)

    def _challenge_domains(self, is_affected: Callable[[str], bool]) -> None:
        """Schedules a challenge for every connected node in the affected domains."""
        self._released_programs = None
        domains = set(filter(is_affected, {link.domain for link in self._links}))
        for link in self._links:
            if link.domain in domains:
                self.link_opened(link)

    def _affects_boot_programs(self, applied_commit: AppliedCommit) -> bool:
        """Returns whether a commit may change which kernels and boot loaders belong to verified releases."""
        specs = (
            ARTIFACT.read(self._replica.state, key.domain, key.subject)
            for key in applied_commit.select_resources("artifacts/", ARTIFACT, ARTIFACT_VERDICT, EXISTENCE)
        )
        return bool(applied_commit.select_keys(SUPPLY_POLICY)) or any(
            spec.measurements.kernels or spec.measurements.boot_loaders for spec in specs if spec
        )

    # Challenges.

    def _schedule_challenge(self, node: str, at_s: float) -> None:
        self._deadlines.put_earliest(node, at_s)
        self._wake_event.set()

    def _send_due_challenges(self, now_s: float) -> None:
        for _ in range(BATCH_SIZE):
            node = None if self._challenges.is_full else self._deadlines.pop_due(now_s)
            if node is None:
                return
            link = self._links.get(node)
            if link is not None and link.is_open and link.session.is_unlocked:
                self._send_challenge(link, now_s)
        self._wake_event.set()

    def _send_challenge(self, link: Link, now_s: float) -> None:
        state, link.awaits_challenge = self._replica.state, False
        trigger_ms = find_pending_trigger_ms(state, link.domain, f"nodes/{link.node}")
        if trigger_ms is None and not resolve_attestation_policy(state, link.domain).has_expectations:
            return
        nonce = secrets.token_bytes(DIGEST_BYTES)
        controller = self._replica.config.controller.id
        attester = Attester(controller, link.node, link.source, link.agent_instance_id)
        token, boot = link.session.token, read_known_boot(state, link.domain, link.node)
        self._challenges.add(Challenge(nonce, attester, token, now_s, trigger_ms, known_boot=boot))
        frame = nodelink_pb2.AttestationChallenge(nonce=nonce, boot_digest=boot.digest if boot else b"")
        link.send(nodelink_pb2.ConnectResponse(attestation_challenge=frame))

    def _schedule_next_challenge(self, node: str, domain: str) -> None:
        policy = resolve_attestation_policy(self._replica.state, domain)
        if policy.has_expectations and self._links.get(node) is not None and node not in self._deadlines:
            # Jitter does not need cryptographic randomness.
            jitter_factor = 1 - JITTER * random.random()  # noqa: S311
            self._schedule_challenge(node, time.monotonic() + policy.interval_ms / 1000 * jitter_factor)

    # Evidence.

    def _collect_timeouts(self, now_s: float) -> list[Submission]:
        """Returns a SILENT submission for each connected node whose challenge timed out, and reschedules the node."""
        submissions = []
        for node in self._challenges.expire_unanswered(now_s, self._is_delayed):
            link = self._links.get(node)
            if link is not None:
                self._schedule_next_challenge(node, link.domain)
                submissions.append(Submission(node, link.domain, AttestationEvidence.SILENT))
        return submissions

    def _is_delayed(self, challenge: Challenge) -> bool:
        """Returns whether the challenge response may still be in transit, given the link's latency and ongoing
        transfers.
        """
        link, now_s = self._links.get(challenge.attester.node), time.monotonic()
        if link is None:
            return False
        since_s = max(challenge.created_s, link.flow.last_progress_s)
        return now_s - since_s < link.flow.path.silence_limit_s(CHALLENGE_TTL_S)

    def _verify_responses(self) -> list[Submission]:
        """Verifies a batch of queued statements and returns the valid ones. Invalid statements are rejected."""
        submissions, state = [], self._replica.state
        for _ in range(min(BATCH_SIZE, len(self._responses))):
            challenge, domain, statement, source = self._responses.popleft()
            node = challenge.attester.node
            self._schedule_next_challenge(node, domain)
            try:
                submissions.append(
                    verify_challenge_response(state, domain, challenge, statement, self._verifier, self._counters)
                )
            except StatementRejected as error:
                self._reject(node, domain, error, source)
        return submissions

    def _collect_expired(self) -> list[Submission]:
        """Returns a batch of AGED submissions for nodes whose attestation has expired, according to the read model."""
        if self._replica.recovery.forbids(Action.RECONCILE):
            return []
        columns, state = self._replica.nodes.columns, self._replica.state
        is_expired = (columns.column("integrity") == Integrity.VERIFIED) & (
            columns.column("attested_until_ms") <= self._replica.steady_clock.now_ms()
        )
        if not is_expired.any():
            return []
        own_domains = delivered_domains(state.authority, self._replica.config.controller.id)
        # Filter by domain first, because most nodes may belong to other controllers, which record their own expiries.
        rows = np.flatnonzero(is_expired & columns.in_domains(set(own_domains)))
        submissions = []
        for row in rows.tolist():
            node = columns.ids.get_id(row)
            placement = find_node_placement(state, f"nodes/{node}")
            if placement is not None and placement.domain in own_domains:
                submissions.append(Submission(node, placement.domain, AttestationEvidence.AGED))
            if len(submissions) >= BATCH_SIZE:
                break
        return submissions

    async def _commit_results(self, journal: Journal, submissions: list[Submission]) -> None:
        """Evaluates submissions and commits any changes. Most statements only confirm the recorded result."""
        state, now_ms = self._replica.state, self._replica.steady_clock.now_ms()
        controller = self._replica.config.controller.id
        released_programs = self._released_programs = self._released_programs or ReleasedPrograms(
            SupplyPolicyEvaluator(state, now_ms)
        )
        decisions = [
            (submission, decide_attestation(state, submission, now_ms, controller, released_programs))
            for submission in submissions
        ]
        changed_submissions = [submission for submission, decision in decisions if decision is not None]
        for submission, decision in decisions:
            if decision is not None and decision.attestation is not None:
                # Every new connection produces a statement. Charge it to the node's upload budget to throttle a node
                # that keeps reconnecting.
                self._budgets.charge_upload(submission.domain, submission.node, decision.attestation.ByteSize())
        failed_submissions = [
            submission for submission, decision in decisions if decision is not None and decision.has_failed
        ]
        if failed_submissions:
            # The desired version may have been installed manually. Record that version as a planned update before
            # re-evaluating the statement.
            desired_states = DesiredStates(state)
            planned_applies = [
                PlannedApply(failure.domain, failure.node, desired_states.resolve_spec(failure.domain, failure.node))
                for failure in failed_submissions
            ]
            await record_planned_updates(journal, state, desired_states, planned_applies)

        def draft(proposal: Proposal) -> None:
            for submission in changed_submissions:
                decision = decide_attestation(proposal, submission, now_ms, controller, released_programs)
                if decision is not None:
                    draft_decision(proposal, submission, decision)

        if changed_submissions:
            await commit(journal, draft)

    def _reject(self, node: str, domain: str, error: StatementRejected, source: str) -> None:
        if self._rejections.add(node, domain, error, source, time.monotonic()):
            _log.warning("attestation statement rejected", extra={"node": node, "cause": error.message})
            self._wake_event.set()
