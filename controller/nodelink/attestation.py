"""Requests attestation statements from linked nodes: when they connect, at regular intervals, and on demand.

The statements are evaluated in `controller/fleet/attestation`.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
import time
from collections import deque
from typing import NamedTuple

import numpy as np

from controller.fleet.assignment.desired_state import DesiredStates
from controller.fleet.attestation.boot_rules import KERNEL, ReleasedPrograms
from controller.fleet.attestation.challenges import CHALLENGE_TTL_S, Challenge, Challenges
from controller.fleet.attestation.counters import LastCounters
from controller.fleet.attestation.policy import resolve_attestation_policy
from controller.fleet.attestation.quotes import read_known_boot, verify_challenge_response
from controller.fleet.attestation.record import Submission, decide_attestation, pending_trigger_ms
from controller.fleet.attestation.statement import StatementRejected
from controller.fleet.attestation.states import AttestationEvidence, Integrity
from controller.fleet.commands.targets import delivered_domains
from controller.fleet.facts import home_of
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.nodelink.attestation_results import Refusals, draft_decision, draft_refusals
from controller.nodelink.budgets import Budgets
from controller.nodelink.link import Link
from controller.nodelink.links import Links
from controller.nodelink.planned_updates import PlannedApply, record_planned_updates
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from controller.scheduling.deadline_queue import DeadlineQueue
from federation.events.aspects import (
    ARTIFACT,
    ARTIFACT_VERDICT,
    ATTESTATION_POLICY,
    ATTESTATION_TRIGGER,
    EXISTENCE,
    SUPPLY_POLICY,
)
from federation.events.chain import Verifier
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.agent_proofs import DIGEST_BYTES, Attester

_log = logging.getLogger(__name__)

#: Nodes challenged, or statements evaluated, before other tasks may run. This takes some ten milliseconds.
BATCH_SIZE = 16

#: Share of an interval by which a challenge may come early. It spreads nodes that connected at the same time.
JITTER = 0.1

#: Seconds between two searches for expired verifications. Reads do not depend on it: they check the time themselves.
SWEEP_S = 5.0


class _Answer(NamedTuple):
    """A statement and the challenge it answers. `source` is the address of the node's agent."""

    challenge: Challenge
    domain: str
    statement: nodelink_pb2.AttestationStatement
    source: str


class AttestationScheduler:
    """Requests and records the attestations of linked nodes while this replica is leader."""

    def __init__(
        self, replica: Replica, links: Links, verifier: Verifier, budgets: Budgets
    ) -> None:
        self._budgets = budgets
        self._replica = replica
        self._links = links
        self._verifier = verifier
        self._challenges = Challenges()
        self._counters = LastCounters()
        #: Kept until an artifact changes, or until the next sweep, because verdicts expire.
        self._released: ReleasedPrograms | None = None
        self._refusals = Refusals(time.monotonic())
        #: At most one for each node, because each answer uses up its challenge.
        self._answers: deque[_Answer] = deque()
        #: When linked nodes are to be challenged next.
        self._deadlines: DeadlineQueue[str] = DeadlineQueue()
        self._wake = asyncio.Event()

    # Called by the links.

    def link_opened(self, link: Link) -> None:
        """Schedules a challenge now. Ignores a node that is still locked; this is called again when it is unlocked."""
        if link.session.is_unlocked:
            link.awaits_challenge = True
            self._put_due(link.node, time.monotonic())

    def link_closed(self, link: Link) -> None:
        """Drops the challenges of a node that is no longer linked."""
        self._challenges.drop(link.node)
        self._deadlines.drop(link.node)

    def answered(
        self, link: Link, statement: nodelink_pb2.AttestationStatement, source: str
    ) -> None:
        """Takes a node's statement. Refuses it without reading it if it answers no open challenge of its link."""
        nonce, now_s = statement.nonce, time.monotonic()
        try:
            challenge = self._challenges.take(link.node, link.session.token, nonce, now_s)
        except StatementRejected as refused:
            self._refuse(link.node, link.domain, refused, source)
            return
        self._answers.append(_Answer(challenge, link.domain, statement, source))
        self._wake.set()

    # Main loop.

    async def run(self, journal: Journal) -> None:
        """Requests attestations until cancelled."""
        self._challenges.clear()
        self._answers.clear()
        self._deadlines.clear()
        self._counters, self._released = LastCounters(), None
        with self._replica.changes.listen(self._on_commit):
            for link in self._links:
                self.link_opened(link)
            next_sweep_s = time.monotonic() + SWEEP_S
            while True:
                self._wake.clear()
                now_s = time.monotonic()
                self._challenge_due(now_s)
                inputs = self._unanswered(now_s) + self._take_answers()
                if now_s >= next_sweep_s:
                    next_sweep_s, self._released = now_s + SWEEP_S, None
                    inputs += self._expired()
                await self._write(journal, inputs)
                if refusals := self._refusals.take():
                    await commit(journal, lambda p, batch=refusals: draft_refusals(p, batch))  # type: ignore[misc]
                # The wait below may return at once, and then it would not let other tasks run.
                await asyncio.sleep(0)
                await self._wait(next_sweep_s)

    async def _wait(self, until_s: float) -> None:
        if self._answers:
            return
        next_s = self._deadlines.next_at()
        if next_s is not None and not self._challenges.is_full:
            until_s = min(until_s, next_s)
        ends_s = self._challenges.ends_s()
        if ends_s is not None:
            until_s = min(until_s, ends_s)
        try:
            async with asyncio.timeout(max(0.0, until_s - time.monotonic())):
                await self._wake.wait()
        except TimeoutError:
            return

    def _on_commit(self, applied: AppliedCommit) -> None:
        """Schedules challenges after a commit that changes what is expected of nodes, or demands a statement of one."""
        for key in applied.of(ATTESTATION_TRIGGER):
            link = self._links.get(key.subject.partition("/")[2])
            if link is not None:
                self.link_opened(link)
        if applied.authority_changed or applied.of(ATTESTATION_POLICY):
            self._released = None
            for link in self._links:
                self.link_opened(link)
        elif self._changes_programs(applied):
            self._released = None
            for link in self._links:
                if (
                    KERNEL
                    in resolve_attestation_policy(self._replica.state, link.domain).boot_rules
                ):
                    self.link_opened(link)

    def _changes_programs(self, applied: AppliedCommit) -> bool:
        """Returns whether a commit may change which kernels and boot loaders are of verified releases."""
        aspects: tuple[Aspect, ...] = (ARTIFACT, ARTIFACT_VERDICT, EXISTENCE)
        specs = (
            ARTIFACT.read(self._replica.state, key.domain, key.subject)
            for aspect in aspects
            for key in applied.of(aspect)
            if key.subject.startswith("artifacts/")
        )
        return bool(applied.of(SUPPLY_POLICY)) or any(
            spec.measurements.kernels or spec.measurements.boot_loaders for spec in specs if spec
        )

    # Challenges.

    def _put_due(self, node: str, at_s: float) -> None:
        self._deadlines.put(node, at_s)
        self._wake.set()

    def _challenge_due(self, now_s: float) -> None:
        for _ in range(BATCH_SIZE):
            node = None if self._challenges.is_full else self._deadlines.take(now_s)
            if node is None:
                return
            link = self._links.get(node)
            if link is not None and link.is_open and link.session.is_unlocked:
                self._challenge(link, now_s)
        self._wake.set()

    def _challenge(self, link: Link, now_s: float) -> None:
        state, link.awaits_challenge = self._replica.state, False
        demand_ms = pending_trigger_ms(state, link.domain, f"nodes/{link.node}")
        if (
            demand_ms is None
            and not resolve_attestation_policy(state, link.domain).has_expectations
        ):
            return
        nonce = secrets.token_bytes(DIGEST_BYTES)
        controller = self._replica.config.controller.id
        attester = Attester(controller, link.node, link.source, link.run)
        token, boot = link.session.token, read_known_boot(state, link.domain, link.node)
        self._challenges.make(Challenge(nonce, attester, token, now_s, demand_ms, known_boot=boot))
        frame = nodelink_pb2.AttestationChallenge(
            nonce=nonce, boot_digest=boot.digest if boot else b""
        )
        link.send(nodelink_pb2.ConnectResponse(attestation_challenge=frame))

    def _challenge_again(self, node: str, domain: str) -> None:
        expected = resolve_attestation_policy(self._replica.state, domain)
        if (
            expected.has_expectations
            and self._links.get(node) is not None
            and node not in self._deadlines
        ):
            # Random, so that nodes are spread. It is not a secret.
            early = 1 - JITTER * random.random()  # noqa: S311
            self._put_due(node, time.monotonic() + expected.interval_ms / 1000 * early)

    # Evidence.

    def _unanswered(self, now_s: float) -> list[Submission]:
        """Returns the nodes that did not answer in time."""
        inputs = []
        for node in self._challenges.unanswered(now_s, self._is_delayed):
            link = self._links.get(node)
            if link is not None:
                self._challenge_again(node, link.domain)
                inputs.append(Submission(node, link.domain, AttestationEvidence.SILENT))
        return inputs

    def _is_delayed(self, challenge: Challenge) -> bool:
        """Returns whether the link explains a missing answer: it is far, or large frames are still under way."""
        link, now_s = self._links.get(challenge.attester.node), time.monotonic()
        if link is None:
            return False
        since_s = max(challenge.made_s, link.flow.moved_s)
        return now_s - since_s < link.flow.path.silence_limit_s(CHALLENGE_TTL_S)

    def _take_answers(self) -> list[Submission]:
        """Reads some of the waiting statements. Refuses those that are invalid."""
        inputs, state = [], self._replica.state
        for _ in range(min(BATCH_SIZE, len(self._answers))):
            challenge, domain, statement, source = self._answers.popleft()
            node = challenge.attester.node
            self._challenge_again(node, domain)
            try:
                inputs.append(
                    verify_challenge_response(
                        state, domain, challenge, statement, self._verifier, self._counters
                    )
                )
            except StatementRejected as refused:
                self._refuse(node, domain, refused, source)
        return inputs

    def _expired(self) -> list[Submission]:
        """Returns nodes whose verification has expired, according to the columns of the read model."""
        if not self._replica.steady_clock.has_recovered():
            return []
        columns, state = self._replica.nodes.columns, self._replica.state
        own_domains = delivered_domains(state.authority, self._replica.config.controller.id)
        # Nodes of other controllers are excluded first, because there may be many. Their expiry is recorded by their
        # own controller only.
        rows = np.flatnonzero(
            columns.in_domains(set(own_domains))
            & (columns.column("integrity") == Integrity.VERIFIED)
            & (columns.column("attested_until_ms") <= self._replica.steady_clock.now_ms())
        )
        inputs = []
        for row in rows.tolist():
            node = columns.ids.id_of(row)
            home = home_of(state, f"nodes/{node}")
            if home is not None and home.domain in own_domains:
                inputs.append(Submission(node, home.domain, AttestationEvidence.AGED))
            if len(inputs) >= BATCH_SIZE:
                break
        return inputs

    async def _write(self, journal: Journal, inputs: list[Submission]) -> None:
        """Writes the results that change something. Most statements only confirm what is known."""
        state, now_ms = self._replica.state, self._replica.steady_clock.now_ms()
        controller = self._replica.config.controller.id
        released = self._released = self._released or ReleasedPrograms(
            AdmissionPolicy(state, now_ms)
        )
        decisions = [
            (each, decide_attestation(state, each, now_ms, controller, released)) for each in inputs
        ]
        changed = [each for each, decision in decisions if decision is not None]
        for each, decision in decisions:
            if decision is not None and decision.attestation is not None:
                # Each link brings a statement. A node in debt gets no new link.
                self._budgets.charge_upload(each.domain, each.node, decision.attestation.ByteSize())
        failed = [
            each for each, decision in decisions if decision is not None and decision.has_failed
        ]
        if failed:
            # Somebody may have installed by hand what is desired.
            desired = DesiredStates(state)
            planned = [PlannedApply(e.domain, e.node, desired.of(e.domain, e.node)) for e in failed]
            await record_planned_updates(journal, state, desired, planned)

        def draft(proposal: Proposal) -> None:
            for each in changed:
                decision = decide_attestation(proposal, each, now_ms, controller, released)
                if decision is not None:
                    draft_decision(proposal, each, decision)

        if changed:
            await commit(journal, draft)

    def _refuse(self, node: str, domain: str, refused: StatementRejected, source: str) -> None:
        if self._refusals.note(node, domain, refused, source, time.monotonic()):
            _log.warning(
                "attestation statement rejected", extra={"node": node, "cause": refused.message}
            )
            self._wake.set()
