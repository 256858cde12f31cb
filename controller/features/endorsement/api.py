"""EndorsementService: manages endorsement key allowlists and trusted TPM manufacturers."""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import Any

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.endorsement.entries import KeyImportValidator, NodeKeyIndex
from controller.fleet.attestation.bindings import read_active_binding
from controller.fleet.enrollment import hardware
from controller.fleet.resource import ResourceKind
from controller.fleet.state_view import StateView, get_authority_table, timestamp
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.node import find_node
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.resources import ResourceMethods
from controller.rpc.scopes import DomainScope
from controller.rpc.writes import write
from federation.errors import InvalidField, WrongState
from federation.events.aspects import ENDORSEMENT_KEY, EXISTENCE, TPM_MANUFACTURER
from federation.limits.values import check_id, check_text
from federation.state.applied import AppliedCommit, listens_to
from souverix.internal.v1.records_pb2 import Existence
from souverix.tpm.endorsement import ManufacturerCas
from souverix.v1 import endorsement_pb2

#: Maximum number of entries per request. Preparing their writes blocks other requests.
MAX_ENTRIES = 200

#: Maximum size of a manufacturer's CA bundle: enough for 110 RSA certificates, and within the event size limit.
MAX_CERTIFICATES_BYTES = 224 * 1024


class EndorsementKeyMethods(ResourceMethods[endorsement_pb2.EndorsementKey]):
    """Implements the endorsement key RPCs."""

    kind = ResourceKind(endorsement_pb2.EndorsementKey, hardware.ENTRIES, ENDORSEMENT_KEY)

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._index = NodeKeyIndex()
        #: The entries that still have to be indexed, or None until the index is first used.
        self._unindexed_entries: list[tuple[str, str]] | None = None
        self._subscriptions = contextlib.ExitStack()

    async def import_endorsement_keys(
        self, request: endorsement_pb2.ImportEndorsementKeysRequest, caller: Caller
    ) -> endorsement_pb2.ImportEndorsementKeysResponse:
        """Imports entries atomically. Raises `InvalidWrite`, `NotFound` or `WrongState`."""
        domain = check_id(request.domain, "domain")
        if not 0 < len(request.entries) <= MAX_ENTRIES:
            raise InvalidField("entries", f"must have 1 to {MAX_ENTRIES} entries")
        await self._ensure_index()
        can_view = partial(self._replica.authorizer.allows, Role.VIEWER, caller)
        result = endorsement_pb2.ImportEndorsementKeysResponse()

        def validate(state_view: StateView) -> bool:
            check_domain(state_view, domain)
            validator = KeyImportValidator(state_view, self._index, domain, request.replace, can_view)
            problems = validator.find_problems(request.entries)
            if problems and not request.validate_only:
                position, problem = min(problems.items())
                raise WrongState(f"entries[{position}]: {problem}", domain=domain)
            result.Clear()
            result.problems.update(problems)
            return not problems

        def decide(context: WriteContext) -> None:
            for entry in request.entries if validate(context.proposal) else ():
                subject = hardware.get_entry_subject(entry.fingerprint)
                if hardware.read_key_entry(context.proposal, domain, subject) != entry:
                    self._write_entry(context, domain, subject, entry)
                    result.changed_count += 1
                    # Make the entry visible to later requests in the same commit.
                    if not request.validate_only:
                        self._index.add(context.proposal, domain, subject)

        # Validate before forwarding, because an upstream controller also knows other zones' allowlists and nodes.
        if not validate(self._state):
            return result
        return await write(
            self._replica,
            request,
            caller,
            domain,
            f"domains/{domain}",
            decide,
            lambda state_view, reply: reply.MergeFrom(result),
        )

    async def list_endorsement_keys(self, request: Any, caller: Caller) -> Any:
        """Returns a page of entries."""
        if request.node:
            await self._ensure_index()
        return await self.list(request, caller)

    def candidates(self, request: Any, scope: DomainScope) -> Sequence[str]:
        """Returns the sorted names of the entries that can match a list request."""
        if not request.node:
            return super().candidates(request, scope)
        entries = self._index.find(self._state, request.node)
        return sorted(self.kind.name(*entry) for entry in entries if scope.covers(entry[0]))

    def fill_computed_fields(
        self, resource: endorsement_pb2.EndorsementKey, state_view: StateView, subject: str
    ) -> None:
        """Sets `enroll_time` if the TPM has enrolled."""
        located_node = find_node(state_view, f"nodes/{resource.spec.node}", resource.domain)
        if located_node and get_authority_table(state_view).is_within(located_node.placement.domain, resource.domain):
            binding = read_active_binding(state_view, located_node.placement.domain, located_node.node_id)
            if binding and binding.endorsement_key == resource.spec.fingerprint:
                resource.enroll_time.CopyFrom(binding.time)

    async def stop(self) -> None:
        """Stops updating the index."""
        self._subscriptions.close()

    def _write_entry(
        self, context: WriteContext, domain: str, subject: str, entry: endorsement_pb2.EndorsementKeySpec
    ) -> None:
        """Writes an allowlist entry, and deletes any other entry for the same node."""
        now = timestamp(context.proposal.wall_ms)
        for _, replaced_subject in self._index.find(context.proposal, entry.node):
            if replaced_subject != subject:
                context.write(domain, replaced_subject, EXISTENCE, Existence(exists=False, time=now))
        if not self.kind.exists(context.proposal, domain, subject):
            context.write(domain, subject, EXISTENCE, Existence(exists=True, time=now))
        context.write(domain, subject, ENDORSEMENT_KEY, entry)

    async def _ensure_index(self) -> None:
        if self._unindexed_entries is None:
            self._unindexed_entries = [*self._state.iter_subjects_in_all_domains(hardware.ENTRIES)]
            self._subscriptions.enter_context(self._replica.changes.listen(self._on_commit))
        while self._unindexed_entries:
            self._index.add(self._state, *self._unindexed_entries.pop())
            if len(self._unindexed_entries) % MAX_ENTRIES == 0:
                await asyncio.sleep(0)

    @listens_to(ENDORSEMENT_KEY)
    def _on_commit(self, applied: AppliedCommit) -> None:
        for key in applied.select_keys(ENDORSEMENT_KEY):
            self._index.add(self._state, key.domain, key.subject)


class TpmManufacturerMethods(ResourceMethods[endorsement_pb2.TpmManufacturer]):
    """Implements the TPM manufacturer RPCs."""

    kind = ResourceKind(endorsement_pb2.TpmManufacturer, hardware.MANUFACTURERS, TPM_MANUFACTURER)

    def check(self, spec: endorsement_pb2.TpmManufacturerSpec) -> None:
        """Checks the certificates. Raises `InvalidWrite`."""
        check_text(spec.certificates, "spec.certificates", MAX_CERTIFICATES_BYTES)
        if "PRIVATE KEY" in spec.certificates:
            raise InvalidField(
                "spec.certificates", "must not contain a private key, because every viewer can read this field"
            )
        try:
            ManufacturerCas(spec.certificates)
        except ValueError as error:
            raise InvalidField("spec.certificates", str(error)) from error

    def fill_computed_fields(
        self, resource: endorsement_pb2.TpmManufacturer, state_view: StateView, subject: str
    ) -> None:
        """Lists the manufacturer's root CAs in `roots`."""
        if cas := hardware.read_manufacturer_cas(state_view, resource.domain, subject):
            resource.roots.update(cas.roots)
