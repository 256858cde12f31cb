"""swtpm quotes over real streams. Each trigger, policy change or release change causes exactly one challenge."""

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.attestation.boot_rules import BOOT_RULES, ReleasedPrograms
from controller.fleet.attestation.challenges import Challenge
from controller.fleet.attestation.counters import LastCounters
from controller.fleet.attestation.policy import resolve_attestation_policy
from controller.fleet.attestation.quotes import read_known_boot, verify_challenge_response
from controller.fleet.attestation.record import build_quarantine_request, decide_attestation, format_findings
from controller.fleet.attestation.statement import StatementRejected
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.state.state import FederationState
from souverix.agent.v1.nodelink_pb2 import AttestationStatement
from souverix.internal.v1.records_pb2 import Existence
from souverix.node.work.attestation import Attestations
from souverix.node.work.tpm_quote import quote
from souverix.tpm.connection import Command, Connection
from souverix.tpm.keys import NodeKeys
from souverix.trust.agent_proofs import MAX_BOOT_LOG_BYTES, Attester, statement_message
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import artifact_pb2, attestation_pb2, lifecycle_pb2, tpm_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.agent_controllers import CONTROLLER, ControllerDirectory
from tests.unit.controller.harness import Controller
from tests.unit.controller.nodelink.attestation_steps import (
    FAILED,
    VERIFIED,
    attestation_state,
    build_verified_artifact,
    connect_attested_agent,
    get_attestation,
    request_attestation,
    set_attestation_policy,
    signed_statement,
)
from tests.unit.controller.nodelink.conftest import controller as controller
from tests.unit.controller.nodelink.conftest import directory as directory
from tests.unit.controller.nodelink.drift_steps import write_records
from tests.unit.controller.nodelink.scripted_links import ScriptedAgent
from tests.unit.node.agent_fixtures import NODE, running_agent
from tools.lab.boot import EV_IPL, KERNEL, LOADERS, Event, boot, boot_events, efi_start_event, encode_boot_log
from tools.lab.swtpm import Swtpm
from tools.lab.waiting import until

RULES = [{"register": rule} for rule in BOOT_RULES]
ATTESTER = Attester(CONTROLLER, "n1", "s1", "instance-1")


class Machine:
    """The node n1, with a TPM."""

    keys: NodeKeys

    def __init__(self, swtpm: Swtpm, directory: Path) -> None:
        self.swtpm, self.log = swtpm, directory / "boot.log"
        self.counters = LastCounters()
        self.boot(boot_events())

    def boot(self, events: Sequence[Event]) -> None:
        boot(self.swtpm.path, self.log, events)

    def use(self, swtpm: Swtpm) -> None:
        self.keys = NodeKeys.from_pem(self.keys.to_pem(), swtpm.tpm)

    async def bind(self, controller: Controller) -> None:
        self.controller = controller
        self.keys = await asyncio.to_thread(NodeKeys.create, self.swtpm.tpm)
        key = self.keys.attestation.public.data
        binding = tpm_pb2.TpmBinding(endorsement_key=self.swtpm.fingerprints[0], attestation_key=key)
        await write_records(controller, "nodes/n1", tpm_binding=binding)

    async def start(self, controller: Controller, *pinned: str) -> Any:
        """Attests for the first time: under the boot rules, unless registers are pinned."""
        await set_attestation_policy(controller, *pinned, rules=[] if pinned else RULES)
        await release(controller, KERNEL)
        await self.bind(controller)
        return await self.connect(controller)

    async def connect(self, controller: Controller) -> Any:
        self.controller, self.agent = (
            controller,
            ScriptedAgent(controller, agent_instance_id=ATTESTER.agent_instance_id),
        )
        await request_attestation(controller)
        await self.agent.handshake()
        return await self.answer()

    async def quoted(
        self, nonce: bytes = bytes(32), known: bytes = b"", attester: Attester = ATTESTER
    ) -> AttestationStatement:
        statement = signed_statement(nonce, *attester[1:])
        await asyncio.to_thread(quote, self.keys.attestation, attester, statement, self.log, known)
        return statement

    async def answer(self) -> Any:
        """Answers the next challenge, and returns the record, which must change."""
        before = get_attestation(self.controller)
        challenge = (await self.agent.receive("attestation_challenge")).attestation_challenge
        attester = ATTESTER._replace(agent_instance_id=self.agent.agent_instance_id)
        self.sent = await self.quoted(challenge.nonce, challenge.boot_digest, attester)
        await self.agent.send(attestation=self.sent)
        await until(lambda: get_attestation(self.controller) != before)
        return get_attestation(self.controller)

    async def attest(self) -> Any:
        await request_attestation(self.controller)
        return await self.answer()

    def decision(self, statement: AttestationStatement) -> Any:
        """Returns what the controller would record."""
        state, now_ms = self.controller.state, self.controller.replica.steady_clock.now_ms()
        challenge = Challenge(statement.nonce, ATTESTER, b"", 0, None, known_boot=read_known_boot(state, ROOT, "n1"))
        submission = verify_challenge_response(state, ROOT, challenge, statement, Ed25519Verifier(), self.counters)
        released = ReleasedPrograms(SupplyPolicyEvaluator(state, now_ms))
        decision = decide_attestation(state, submission, now_ms, CONTROLLER, released)
        return decision and decision.attestation

    def rejection_reason(self, statement: AttestationStatement) -> str:
        with pytest.raises(StatementRejected) as exc_info:
            self.decision(statement)
        return exc_info.value.reason


@pytest.fixture
def machine(new_tpm: Callable[..., Swtpm], tmp_path: Path) -> Machine:
    return Machine(new_tpm(), tmp_path)


def released_kernel(state: FederationState, domain: str, kernel: str) -> dict[str, Any]:
    """Returns, by aspect, the facts of a verified artifact that states a synthetic kernel and the boot loaders."""
    digest, *loaders = (f"sha256:{efi_start_event(program).digest.hex()}" for program in (kernel, *LOADERS))
    spec = artifact_pb2.ArtifactSpec(component="linux", version=kernel, digest=digest)
    spec.measurements.kernels.add(digest=digest)
    spec.measurements.boot_loaders.extend(attestation_pb2.MeasuredPart(digest=e) for e in loaders)
    return build_verified_artifact(state, domain, spec)


async def release(controller: Controller, kernel: str, **verdict: Any) -> None:
    facts = released_kernel(controller.state, ROOT, kernel)
    facts["artifact_verdict"].MergeFrom(artifact_pb2.ArtifactVerdict(**verdict))
    await write_records(controller, f"artifacts/{kernel}", **facts)


async def accept(controller: Controller) -> None:
    digest = get_attestation(controller).measurements_digest
    await controller.stub.AcceptMeasurements(
        attestation_pb2.AcceptMeasurementsRequest(name="nodes/n1", measurements_digest=digest, reason="looked at")
    )


async def test_update_and_rollback_are_verified_and_each_boot_log_is_sent_once(
    controller: Controller, machine: Machine
) -> None:
    await release(controller, "vmlinuz-2")
    assert (await machine.start(controller)).state == VERIFIED
    for kernel, is_new in ((KERNEL, False), ("vmlinuz-2", True), ("vmlinuz-2", False), (KERNEL, True)):
        machine.boot(boot_events(kernel))
        entry = await machine.attest()
        assert (entry.state, entry.tpm.kernel_artifact) == (VERIFIED, f"domains/{ROOT}/artifacts/{kernel}")
        assert bool(machine.sent.boot_log) == is_new
    assert machine.decision(await machine.quoted()) is None


async def test_kernel_is_trusted_only_while_its_release_is_verified(controller: Controller, machine: Machine) -> None:
    machine.boot(boot_events("vmlinuz-2"))
    entry = await machine.start(controller)
    assert (entry.state, entry.reason) == (FAILED, "BOOT_RULE_BROKEN")
    assert "EFI program 3 of 3 does not belong to a verified release" in format_findings(entry)
    with pytest.raises(grpc.aio.AioRpcError, match=r"cannot accept tpm\.kernel for"):
        await accept(controller)
    await release(controller, "vmlinuz-2", state=artifact_pb2.VERIFICATION_STATE_UNVERIFIABLE)
    assert format_findings(await machine.answer()).endswith(
        r"vmlinuz-2 is UNVERIFIABLE (unverified path: \EFI\linux\vmlinuz-2)"
    )
    await release(controller, "vmlinuz-2")
    assert (await machine.answer()).state == VERIFIED
    await write_records(controller, "artifacts/vmlinuz-2", existence=Existence(exists=False))
    assert (await machine.answer()).state == FAILED


async def test_release_with_a_pending_verdict_neither_fails_nor_passes_attestation(
    controller: Controller, machine: Machine
) -> None:
    await set_attestation_policy(controller, rules=RULES)
    await machine.bind(controller)
    await release(controller, KERNEL, trust_digest="of an earlier supply policy")
    assert machine.decision(await machine.quoted()) is None
    await release(controller, KERNEL)
    assert machine.decision(await machine.quoted()).state == VERIFIED


async def test_appended_or_relabeled_events_cannot_satisfy_a_rule(controller: Controller, machine: Machine) -> None:
    await machine.start(controller)
    good, bad = efi_start_event(KERNEL), efi_start_event("other")
    hidden = [bad._replace(type=EV_IPL, data=b"") if e == good else e for e in boot_events()]
    for events, expected in (
        ([*boot_events("other"), good], "EFI program 3 of 4"),
        ([*hidden, good], "EFI program 3 of 4"),
        ([*boot_events(), bad], "EFI program 4 of 4"),
        ([event for event in boot_events() if event != good], "none of the booted EFI programs"),
        (boot_events(secure_boot=False), "secure boot is off"),
        ([], "did not measure the secure boot state"),
    ):
        machine.boot(events)
        assert expected in format_findings(await machine.attest())


async def test_boot_log_errors_are_reported_until_fixed(controller: Controller, machine: Machine) -> None:
    await machine.start(controller)
    log = machine.log.read_bytes()
    for content, expected in (
        (encode_boot_log(boot_events("other")), "does not match the TPM's measurements"),
        (log[:-9], "is truncated"),
        (b"", "is missing"),
        (bytes(MAX_BOOT_LOG_BYTES + 1), "is unreadable"),
    ):
        machine.log.write_bytes(content)
        entry = await machine.attest()
        assert (entry.state, entry.reason) == (FAILED, "BOOT_LOG_UNUSABLE")
        assert format_findings(entry).startswith(f"the boot log {expected}")
    machine.log.unlink()
    assert f'is missing: the agent reported "{machine.log}' in format_findings(await machine.attest())
    machine.log.mkdir()
    assert "is unreadable" in format_findings(await machine.attest())
    machine.log.rmdir()
    machine.log.write_bytes(log)
    machine.swtpm.extend(9, bytes(32))
    assert (await machine.attest()).state == VERIFIED
    machine.swtpm.extend(4, bytes(32))
    assert "PCR 4" in format_findings(await machine.attest())


async def test_unlogged_measurement_fails_only_the_rules_that_depend_on_its_pcr(
    controller: Controller, machine: Machine
) -> None:
    machine.swtpm.extend(0, bytes(32))
    entry = await machine.start(controller)
    assert (entry.state, entry.tpm.boot.log_state) == (VERIFIED, attestation_pb2.BOOT_LOG_STATE_PARTIAL)
    machine.swtpm.extend(4, bytes(32))
    assert (await machine.attest()).state == FAILED
    await set_attestation_policy(controller, rules=[{"register": "tpm.secure-boot"}])
    entry = await machine.answer()
    assert entry.state == VERIFIED
    assert "PCR 4" in entry.tpm.boot.message
    machine.swtpm.extend(7, bytes(32))
    assert (await machine.attest()).state == FAILED


async def test_without_boot_rules_a_changed_log_fails_until_accepted_and_causes_no_quarantine(
    controller: Controller, machine: Machine
) -> None:
    await machine.start(controller, "program")
    machine.log.write_bytes(encode_boot_log(boot_events("other")))
    entry = await machine.attest()
    assert (entry.state, entry.reason) == (FAILED, "BOOT_LOG_UNUSABLE")
    strict = replace(
        resolve_attestation_policy(controller.state, ROOT), on_failure=attestation_pb2.FAILURE_ACTION_QUARANTINE
    )
    active = lifecycle_pb2.LifecycleState(phase=lifecycle_pb2.LIFECYCLE_PHASE_ACTIVE)
    for rules in ({}, {BOOT_RULES[0]: ROOT}):
        step = build_quarantine_request(entry, active, replace(strict, boot_rules=rules), is_fresh=True, principal="")
        assert bool(step) == bool(rules)
    await accept(controller)
    assert (await machine.answer()).state == VERIFIED
    machine.log.write_bytes(machine.log.read_bytes()[:-9])
    assert (await machine.attest()).state == FAILED


async def test_inactive_pcr_bank_cannot_attest_the_boot(
    controller: Controller, new_tpm: Callable[..., Swtpm], tmp_path: Path
) -> None:
    entry = await Machine(new_tpm(banks=["sha384"]), tmp_path).start(controller)
    assert entry.state == FAILED
    assert "enable the TPM's SHA-256 bank" in format_findings(entry)


async def test_valid_boot_digest_from_the_wrong_pcrs_is_not_accepted(controller: Controller, machine: Machine) -> None:
    await machine.start(controller)
    statement, others = machine.sent, (*range(8, 17), 23)
    pcr_digest = statement.quote.attest[-32:]
    machine.boot([e._replace(pcr=others[e.pcr]) for e in boot_events() if e.pcr < len(others)])
    digest = hashlib.sha256(statement_message(statement, ATTESTER)).digest()
    statement.quote.attest, statement.signature = await asyncio.to_thread(
        machine.swtpm.tpm.quote, machine.keys.attestation.wrapped, {"sha256": others}, digest
    )
    assert statement.quote.attest[-32:] == pcr_digest
    assert "must cover exactly PCRs 0 to 9" in format_findings(machine.decision(statement))


async def test_quote_must_use_the_bound_key_and_cover_the_statement(controller: Controller, machine: Machine) -> None:
    await machine.bind(controller)
    assert machine.rejection_reason(signed_statement(bytes(32), *ATTESTER[1:])) == "QUOTE_REQUIRED"
    change: dict[str, Any]
    for change, reason in (
        ({"nonce": b"\1" * 32}, "BAD_SIGNATURE"),
        ({"signature": b"x"}, "BAD_SIGNATURE"),
        ({"registers": [{"name": "z", "value": bytes(32)}]}, "BAD_SIGNATURE"),
        ({"quote": {"boot_log_error": "gone"}}, "BAD_SIGNATURE"),
        ({"boot_log": b"x"}, "PARTS_CONTRADICT"),
        ({"boot_log": bytes(MAX_BOOT_LOG_BYTES + 1)}, "OVERSIZED"),
    ):
        statement = await machine.quoted()
        statement.MergeFrom(AttestationStatement(**change))
        assert machine.rejection_reason(statement) == reason
    statement = await machine.quoted()
    statement.quote.pcr_values[4] = bytes(32)
    assert machine.rejection_reason(statement) == "PARTS_CONTRADICT"
    statement = await machine.quoted()
    await machine.bind(controller)
    assert machine.rejection_reason(statement) == "KEY_NOT_BOUND"
    await write_records(controller, "nodes/n1", tpm_binding=tpm_pb2.TpmBinding(time={"seconds": 1}))
    assert machine.rejection_reason(await machine.quoted()) == "KEY_NOT_BOUND"


async def test_node_without_a_tpm_cannot_satisfy_boot_rules(controller: Controller) -> None:
    await set_attestation_policy(controller, rules=RULES)
    await connect_attested_agent(controller)
    assert attestation_state(controller) == FAILED
    assert "not in a TPM" in format_findings(get_attestation(controller))


async def test_attestation_survives_key_migration_power_loss_and_tpm_clear(
    controller: Controller, machine: Machine
) -> None:
    await set_attestation_policy(controller, "program")
    machine.agent = await connect_attested_agent(controller)
    machine.log.unlink()
    await machine.bind(controller)
    for _ in range(5):
        machine.swtpm.power_cut()
        before = await machine.attest()
        assert (before.state, before.scheme) == (VERIFIED, "tpm2-quote")
    machine.swtpm.clear()
    await machine.bind(controller)
    entry = await machine.attest()
    assert entry.tpm.counters.reset_count < before.tpm.counters.reset_count
    assert (entry.state, entry.tpm.boot.log_state) == (VERIFIED, attestation_pb2.BOOT_LOG_STATE_MISSING)


async def test_clone_is_detected_after_a_restart_and_fails_until_accepted(
    directory: ControllerDirectory, machine: Machine
) -> None:
    with machine.swtpm.clone() as clone:
        for _ in range(3):
            machine.boot(boot_events())
        async with directory.serve() as controller:
            await controller.create_node("n1")
            assert (await machine.start(controller, "program")).state == VERIFIED
        async with directory.serve() as controller:
            assert (await machine.connect(controller)).state == VERIFIED
            assert not machine.sent.boot_log
        async with directory.serve() as controller:
            machine.use(clone)
            assert (await machine.connect(controller)).reason == "TPM_STEPPED_BACK"
            machine.use(machine.swtpm)
            assert (await machine.attest()).state == FAILED
            await accept(controller)
            assert (await machine.answer()).state == VERIFIED
            machine.use(clone)
            assert (await machine.attest()).state == FAILED
            await accept(controller)
            assert (await machine.answer()).state == VERIFIED


async def test_clock_regression_since_an_unrecorded_quote_is_detected(controller: Controller, machine: Machine) -> None:
    await machine.start(controller)
    earlier = later = await machine.quoted()
    clock = slice(76, 84)
    while later.quote.attest[clock] == earlier.quote.attest[clock]:
        later = await machine.quoted()
    assert machine.decision(later) is None
    assert machine.decision(earlier).reason == "TPM_STEPPED_BACK"


async def test_child_domain_cannot_publish_a_kernel_to_satisfy_an_upstream_rule(controller: Controller) -> None:
    await controller.declare("site", ROOT)
    policy = attestation_pb2.AttestationPolicySpec(rules=RULES)
    await write_records(controller, "domains/site", "site", attestation_policy=policy)
    await write_records(controller, "artifacts/own", "site", **released_kernel(controller.state, "site", KERNEL))
    released = ReleasedPrograms(SupplyPolicyEvaluator(controller.state, 0))
    assert released.get_programs("site", resolve_attestation_policy(controller.state, "site").boot_rules["tpm.kernel"])
    await set_attestation_policy(controller, rules=RULES)
    assert not released.get_programs(
        "site", resolve_attestation_policy(controller.state, "site").boot_rules["tpm.kernel"]
    )


@pytest.mark.parametrize("command", [Command.PCR_READ, Command.QUOTE])
async def test_agent_answers_the_same_challenge_after_power_loss_during_a_quote(
    controller: Controller, machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    await machine.bind(controller)
    await write_records(controller, f"nodes/{NODE}", tpm_binding=read_active_binding(controller.state, ROOT, "n1"))
    await controller.create_node(NODE)
    await set_attestation_policy(controller, "kernel")
    # One more power cut than would lock the TPM out, if each counted as a failed authorization.
    cuts, call = [machine.swtpm.power_cut] * 4, Connection.call

    def call_and_cut(connection: Connection, called: Command, *arguments: Any, **more: Any) -> Any:
        if called == command and cuts:
            call(connection, called, *arguments, **more)
            cuts.pop()()
        return call(connection, called, *arguments, **more)

    def with_tpm(*arguments: Any, **more: Any) -> Attestations:
        """The link has no TLS, so only the attestations get the keys."""
        credentials: Any = SimpleNamespace(tpm_keys=machine.keys)
        return replace(Attestations(*arguments, **more), credentials=lambda: credentials)

    monkeypatch.setattr(Connection, "call", call_and_cut)
    monkeypatch.setattr("souverix.node.agent.Attestations", with_tpm)
    monkeypatch.setattr("souverix.node.work.attestation.RETRY_DELAYS_S", (0,) * 5)
    async with running_agent(tmp_path / "agent", controller.address):
        entry = await until(lambda: get_attestation(controller, NODE))
    assert (entry.state, entry.scheme, cuts) == (VERIFIED, "tpm2-quote", [])
