"""Declares a version, and enables drift correction."""

from typing import Any

from federation.events.codec import ASPECTS
from federation.writes.proposal import Proposal
from souverix.v1 import domain_pb2, policy_pb2
from tests.support.builders.components import app
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tools.lab.policies import write_policy

CORRECT = domain_pb2.DRIFT_CORRECTION_CORRECT


async def set_drift_correction(
    controller: Controller, correction: Any = CORRECT, domain: str = ROOT, parent: str = ""
) -> None:
    spec = domain_pb2.DomainSpec(parent=parent, drift_correction=correction)
    await write_records(controller, f"domains/{domain}", domain, domain_spec=spec)


async def declare_version(controller: Controller, version: str, **configuration: Any) -> None:
    """Writes the root's policy."""
    spec = policy_pb2.PolicySpec(version=f"policy-{version}", components=app(version))
    if configuration:
        spec.components["app"].configuration.update(configuration)
    await controller.submit(lambda p: write_policy(p, ROOT, "base", spec, principal="user:test"))


async def write_records(controller: Controller, subject: str, domain: str = ROOT, **aspects: Any) -> None:
    def decide(proposal: Proposal) -> None:
        for aspect, body in aspects.items():
            proposal.write(domain, subject, ASPECTS[aspect], body, principal="user:test")

    await controller.submit(decide)
