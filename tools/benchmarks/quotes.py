"""How many quotes by a TPM a controller verifies and appraises per second of CPU time, beside software statements.

All carry the registers of this host. Each is decoded, checked and decided; nothing is written. Quotes must also fulfil
both boot rules. A node's first quote after another boot brings its boot log; later ones do not.
"""

from __future__ import annotations

import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from controller.fleet.attestation.boot_rules import BOOT_RULES, ReleasedPrograms
from controller.fleet.attestation.challenges import Challenge
from controller.fleet.attestation.counters import LastCounters
from controller.fleet.attestation.quotes import known_boot, read_answer
from controller.fleet.attestation.record import Decision, Submission, decide
from controller.fleet.supply.admission_policy import (
    AdmissionPolicy,
    spec_digest,
)
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.nodelink.attestation import BATCH_SIZE
from controller.nodelink.attestation_results import draft_decision
from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import make_genesis
from federation.events.clock import HybridClock
from federation.events.codec import ASPECTS
from federation.events.identifiers import Identity
from federation.state.state import State
from federation.writes.proposal import Proposal
from souverix.agent.v1.nodelink_pb2 import AttestationStatement
from souverix.internal.v1.facts_pb2 import Existence, Placement
from souverix.node.host.linux_host import LinuxHost
from souverix.node.work.attestation import add_registers, sign
from souverix.node.work.quoting import quote
from souverix.tpm.keys import NodeKeys, TpmKey
from souverix.trust.agent_proofs import Attester
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import artifact_pb2, attestation_pb2, tpm_pb2
from tools.benchmarks.report import RUNS, report, rounded
from tools.lab.boot import KERNEL, LOADERS, boot, boot_events, started
from tools.lab.swtpm import Swtpm

#: Batches of each kind in one run, as large as the controller's: about half a second.
BATCHES = 25

TARGET_RATIO = 0.7

_ZONE, _ATTESTER = "zone", Attester("zone-control", "n1", "source", "run")


def run(batches: int = BATCHES) -> dict[str, Any]:
    """Returns the report. Its value is of later quotes; `first_ratio` compares first quotes with first statements."""
    with tempfile.TemporaryDirectory() as name, Swtpm() as swtpm:
        directory, key = Path(name), NodeKeys.create(swtpm.tpm).attestation
        boot(swtpm.path, directory / "boot.log", boot_events())
        zones = {
            "software": _Zone(directory, None).attested(),
            "later": _Zone(directory, key).attested(),
            "first_software": _Zone(directory, None),
            "first": _Zone(directory, key),
        }
        answers = {kind: zone.answer() for kind, zone in zones.items()}
    rates: dict[str, list[float]] = {kind: [] for kind in zones}
    for _ in range(RUNS):
        took_s = dict.fromkeys(zones, 0.0)
        # The kinds take turns, so that a change of the machine's speed affects all alike.
        for _ in range(batches):
            for kind, zone in zones.items():
                began_s = time.thread_time()
                for _ in range(BATCH_SIZE):
                    zone.verify(answers[kind])
                took_s[kind] += time.thread_time() - began_s
        for kind in zones:
            rates[kind].append(batches * BATCH_SIZE / took_s[kind])
    first, first_software = (statistics.median(rates[each]) for each in ("first", "first_software"))
    return report(
        "quotes",
        "statements/s",
        rates["later"],
        {kind: rates[kind] for kind in ("software", "first_software")},
        first=rounded(first),
        first_ratio=rounded(first / first_software),
        target_ratio=TARGET_RATIO,
        size_bytes={kind: len(answer) for kind, answer in answers.items()},
    )


class _Zone:
    """The facts of a zone with one node, which is bound to `key` if there is one."""

    def __init__(self, directory: Path, key: TpmKey | None) -> None:
        root, self._signer = Ed25519Signer.generate(), Ed25519Signer.generate()
        self._directory, self._key, self._now_ms = directory, key, time.time_ns() // 1_000_000
        self._verifier, self._clock, self._counters = (
            Ed25519Verifier(),
            HybridClock(),
            LastCounters(),
        )
        self._state = State(_ATTESTER.controller, self._verifier, root.public_key)
        policy = attestation_pb2.AttestationPolicySpec(
            pinned_registers=["agent.program"],
            rules=[{"register": each} for each in BOOT_RULES if key],
        )
        genesis = make_genesis(root, self._signer, _ATTESTER.controller, _ZONE)
        self._write(f"domains/{_ZONE}", genesis=genesis, attestation_policy=policy)
        self._write(
            "nodes/n1", existence=Existence(exists=True), placement=Placement(domain=_ZONE, epoch=1)
        )
        if key is not None:
            binding = tpm_pb2.TpmBinding(endorsement_key="0" * 64, attestation_key=key.public.data)
            self._write("nodes/n1", tpm_binding=binding)
            self._write("artifacts/linux", **released_kernel(self._state, _ZONE, KERNEL))
        self._released = ReleasedPrograms(AdmissionPolicy(self._state, self._now_ms))

    def attested(self) -> _Zone:
        """Records the node's first statement."""
        submission, decision = self.verify(self.answer())
        assert decision is not None
        self._commit(lambda proposal: draft_decision(proposal, submission, decision))
        return self

    def answer(self) -> bytes:
        """Returns a statement as the agent sends it."""
        statement = AttestationStatement(nonce=os.urandom(32))
        add_registers(statement, LinuxHost().registers())
        if self._key is None:
            sign(self._directory / "key", _ATTESTER, statement)
        else:
            known = known_boot(self._state, _ZONE, "n1")
            log_file = self._directory / "boot.log"
            quote(self._key, _ATTESTER, statement, log_file, known.digest if known else b"")
        return statement.SerializeToString()

    def verify(self, answer: bytes) -> tuple[Submission, Decision | None]:
        """Does what a controller does with a statement before it writes."""
        state, statement = self._state, AttestationStatement.FromString(answer)
        known = known_boot(state, _ZONE, "n1")
        challenge = Challenge(statement.nonce, _ATTESTER, b"", 0, None, known_boot=known)
        submission = read_answer(state, _ZONE, challenge, statement, self._verifier, self._counters)
        decision = decide(state, submission, self._now_ms, _ATTESTER.controller, self._released)
        assert decision is None or not decision.has_failed
        return submission, decision

    def _write(self, subject: str, **bodies: Any) -> None:
        def draft(proposal: Proposal) -> None:
            for aspect, body in bodies.items():
                proposal.write(_ZONE, subject, ASPECTS[aspect], body, principal="user:operator")

        self._commit(draft)

    def _commit(self, draft: Callable[[Proposal], None]) -> None:
        identity = Identity(_ATTESTER.controller, _ZONE, 1)
        proposal = Proposal(self._state, identity, self._clock, self._signer, self._now_ms)
        draft(proposal)
        built = proposal.build(os.urandom(16), "r1", 1)
        self._state.apply(built.commit.offset, built.commit, built.prepared)


def released_kernel(state: State, domain: str, kernel: str) -> dict[str, Any]:
    """Returns, by aspect, the facts of a verified artifact that states an invented kernel and the boot loaders."""
    digest, *loaders = (f"sha256:{started(each).digest.hex()}" for each in (kernel, *LOADERS))
    spec = artifact_pb2.ArtifactSpec(component="linux", version=kernel, digest=digest)
    spec.measurements.kernels.add(digest=digest)
    spec.measurements.boot_loaders.extend(attestation_pb2.MeasuredPart(digest=e) for e in loaders)
    verdict = artifact_pb2.ArtifactVerdict(
        state=artifact_pb2.VERIFICATION_STATE_VERIFIED,
        fulfilled=effective_policy(state, domain).requirements,
        spec_digest=spec_digest(spec),
        trust_digest=trust_digest(effective_policy(state, domain)),
    )
    return {"existence": Existence(exists=True), "artifact": spec, "artifact_verdict": verdict}
