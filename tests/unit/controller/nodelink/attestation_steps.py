"""Requests attestations, and answers challenges as an agent would."""

from typing import Any

from controller.fleet.supply.policy_evaluator import spec_digest
from controller.fleet.supply.trust import effective_policy, trust_digest
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import ATTESTATION
from federation.state.state import FederationState
from souverix.agent.v1 import nodelink_pb2
from souverix.internal.v1.records_pb2 import Existence
from souverix.trust.agent_proofs import Attester, extend_register, statement_message
from souverix.v1 import artifact_pb2, attestation_pb2, supply_chain_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import CONTROLLER
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tools.lab.waiting import until

VERIFIED = supply_chain_pb2.INTEGRITY_STATE_VERIFIED
FAILED = supply_chain_pb2.INTEGRITY_STATE_FAILED

SOUND, CHANGED = b"\x01" * 32, b"\x02" * 32

ATTESTER = Ed25519Signer.generate()


async def set_attestation_policy(
    controller: Controller,
    *pinned: str,
    on_failure: attestation_pb2.FailureAction = attestation_pb2.FAILURE_ACTION_ATTENTION,
    **fields: Any,
) -> None:
    spec = attestation_pb2.AttestationPolicySpec(pinned_registers=pinned, on_failure=on_failure, **fields)
    await controller.stub.UpdateAttestationPolicy(
        attestation_pb2.UpdateAttestationPolicyRequest(
            policy={"name": f"domains/{ROOT}/attestation-policy", "spec": spec}
        )
    )


async def receive_challenge(agent: ScriptedAgent) -> bytes:
    frame = await agent.receive("attestation_challenge")
    assert frame.fence.controller == CONTROLLER
    return bytes(frame.attestation_challenge.nonce)


def signed_statement(
    nonce: bytes, node: str, source: str, agent_instance_id: str, digest: bytes = SOUND, key: Ed25519Signer = ATTESTER
) -> nodelink_pb2.AttestationStatement:
    statement = nodelink_pb2.AttestationStatement(nonce=nonce, scheme="ed25519", public_key=key.public_key)
    statement.time.FromDatetime(utc_now())
    register = statement.registers.add(name="program", value=extend_register([digest]))
    register.events.add(name="main.py", digest=digest)
    statement.signature = key.sign(statement_message(statement, Attester(CONTROLLER, node, source, agent_instance_id)))
    return statement


def agent_statement(agent: ScriptedAgent, nonce: bytes, **fields: Any) -> nodelink_pb2.AttestationStatement:
    return signed_statement(nonce, agent.node, agent.source, agent.agent_instance_id, **fields)


def get_attestation(controller: Controller, node: str = "n1") -> Any:
    return controller.body(ROOT, f"nodes/{node}", ATTESTATION)


def attestation_state(controller: Controller, node: str = "n1") -> int:
    entry = get_attestation(controller, node)
    return int(entry.state) if entry is not None else 0


async def connect_attested_agent(controller: Controller, digest: bytes = SOUND) -> ScriptedAgent:
    """Connects an agent and completes one successful attestation."""
    agent = ScriptedAgent(controller)
    await agent.handshake()
    await agent.send(attestation=agent_statement(agent, await receive_challenge(agent), digest=digest))
    await until(lambda: attestation_state(controller))
    return agent


async def request_attestation(controller: Controller, node: str = "n1") -> None:
    await controller.stub.AttestNode(attestation_pb2.AttestNodeRequest(name=f"nodes/{node}"))


def build_verified_artifact(state: FederationState, domain: str, spec: artifact_pb2.ArtifactSpec) -> dict[str, Any]:
    """Returns the records of a verified artifact, by aspect."""
    verdict = artifact_pb2.ArtifactVerdict(
        state=artifact_pb2.VERIFICATION_STATE_VERIFIED,
        fulfilled=effective_policy(state, domain).requirements,
        spec_digest=spec_digest(spec),
        trust_digest=trust_digest(effective_policy(state, domain)),
    )
    return {"existence": Existence(exists=True), "artifact": spec, "artifact_verdict": verdict}
