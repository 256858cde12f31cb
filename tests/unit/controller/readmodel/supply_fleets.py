"""Random fleets of similar nodes, whose supply policies change and whose artifact verdicts expire."""

from typing import Any

from controller.fleet.state_view import timestamp
from controller.fleet.supply.policy_evaluator import spec_digest
from controller.fleet.supply.trust import effective_policy, trust_digest
from federation.events.aspects import ACTUAL_STATE, ARTIFACT, ARTIFACT_VERDICT, EXISTENCE, SUPPLY_POLICY
from federation.events.identifiers import Aspect
from souverix.v1 import artifact_pb2
from tests.support.builders.components import running_app
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.readmodel.fleets import DIGESTS, DOMAINS, VERSIONS, RandomFleet


def enforce_supply_policy(controller: MemoryController) -> None:
    spec = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    controller.submit(lambda p: p.write(ROOT, f"domains/{ROOT}", SUPPLY_POLICY, spec, principal="user:a"))


class SupplyFleet(RandomFleet):
    """A fleet whose nodes send the same report, so that they share comparisons across domains."""

    def step(self) -> None:
        """Writes one random commit."""
        steps = [self._change_supply_policy, self._verify_releases, self.change_policy]
        self.rng.choice(steps + [super().step] * 9)()

    def _report(self) -> tuple[Aspect, Any]:
        return ACTUAL_STATE, ACTUAL_STATE.message(components=running_app(VERSIONS[1]))

    def _change_supply_policy(self) -> None:
        domain = self.rng.choice(DOMAINS)
        spec = artifact_pb2.SupplyPolicySpec(min_slsa_build_level=self.rng.randrange(3))
        if self.rng.random() < 0.7:
            spec.enforcement = artifact_pb2.ENFORCEMENT_MODE_ENFORCE
        self.controller.submit(lambda p: p.write(domain, f"domains/{domain}", SUPPLY_POLICY, spec, principal="user:a"))

    def _verify_releases(self) -> None:
        domain = self.rng.choice(DOMAINS[:3])
        records: list[tuple[str, Aspect, Any]] = []
        for number, version in enumerate(VERSIONS[1:]):
            spec = artifact_pb2.ArtifactSpec(component="app", version=version, digest=DIGESTS[0])
            verdict = artifact_pb2.ArtifactVerdict(
                state=artifact_pb2.VERIFICATION_STATE_VERIFIED,
                fulfilled=artifact_pb2.Requirement.keys()[1:],
                slsa_build_level=self.rng.randrange(1, 4),
                spec_digest=spec_digest(spec),
                trust_digest=trust_digest(effective_policy(self.state, domain)),
                expire_time=timestamp(self.controller.now_ms + self.rng.randrange(600_000)),
            )
            subject = f"artifacts/app{number}"
            records.append((subject, EXISTENCE, EXISTENCE.message(exists=True)))
            records += (subject, ARTIFACT, spec), (subject, ARTIFACT_VERDICT, verdict)
        self.controller.submit(lambda p: [p.write(domain, *record, principal="user:a") for record in records])
