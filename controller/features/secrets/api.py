"""SecretService."""

from __future__ import annotations

from collections.abc import Iterator

from google.protobuf.struct_pb2 import Struct

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.secrets.reconciler import SecretKeyReconciler
from controller.fleet import recovery
from controller.fleet.command.targets import delivering_controller
from controller.fleet.facts import exists, resource_name
from controller.fleet.secret_keys import key_holder_domain, present_key
from controller.fleet.supply.admitted_content import parts_of
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import check_id
from controller.replica.replica import Replica
from controller.rpc.paging import listed
from controller.rpc.scopes import Scope
from controller.rpc.services import Part
from federation.errors import OutOfReach
from federation.events.aspects import POLICY, ROLLOUT
from federation.state.state import State
from souverix.trust.documents import document_of
from souverix.trust.secret_values import domain_of, id_of, key_name_of, secrets_in
from souverix.v1 import secret_pb2


class SecretService(Part):
    """The service of one replica."""

    def __init__(self, replica: Replica, reconciler: SecretKeyReconciler) -> None:
        super().__init__(replica)
        self._reconciler = reconciler

    async def request_secret_key(
        self, request: secret_pb2.RequestSecretKeyRequest, caller: Caller
    ) -> secret_pb2.RequestSecretKeyResponse:
        """Returns a domain's key, if it is here.

        Raises `NotFound`, `OutOfReach` for a domain above, and `InRecoveryMode` if this controller or the key's holder
        is in recovery mode.
        """
        state, domain = self._state, check_id(request.domain, "domain")
        check_domain(state, domain)
        controller = delivering_controller(state.authority, domain)
        # From below, it cannot be seen whether a controller in another branch was excluded since.
        if not state.authority.is_within(domain, self._replica.config.controller.domain):
            raise OutOfReach(
                f"domain {domain} is above this controller; ask {controller} for its key",
                domain=domain,
            )
        recovery.require_not_recovering(state, self._replica.identity, "accept new domain secrets")
        if recovery.recovering_since_ms(state, key_holder_domain(state, domain)) is not None:
            raise recovery.rejection(controller, "accept new domain secrets")
        key = present_key(state, domain)
        if key is None:
            self._replica.journal()  # A standby refuses.
            self._reconciler.request()
        return secret_pb2.RequestSecretKeyResponse(key=key, controller=controller)

    async def list_secrets(
        self, request: secret_pb2.ListSecretsRequest, caller: Caller
    ) -> secret_pb2.ListSecretsResponse:
        """Returns a page of secrets."""
        found = {
            f"{secret.resource} {secret.field} {secret.id}": secret
            for domain in Scope(self._replica, request).domains()
            if self._replica.authorizer.allows(Role.VIEWER, caller, domain)
            for secret in _declared_in(self._state, domain)
        }
        readable = self._domains_readable_by(request.readable_by) if request.readable_by else None

        def shown(item: str) -> secret_pb2.Secret | None:
            secret = found[item]
            domain = domain_of(secret.key)
            if readable is not None and domain not in readable:
                return None
            present = present_key(self._state, domain)
            secret.key_replaced = present is None or present.name != secret.key
            return secret

        return listed(request, sorted(found), shown)

    def _domains_readable_by(self, reader: str) -> set[str]:
        tree = self._state.authority
        top = reader if reader in tree.records else tree.domain_served_by(reader)
        return {
            domain
            for served in (tree.subtree_of(top) if top in tree.records else ())
            if (controller := tree.records[served].controller)
            for domain in (*(tree.path_of(served) or ()), *tree.domains_represented_by(controller))
        }


def _declared_in(state: State, domain: str) -> Iterator[secret_pb2.Secret]:
    for subject in (*state.subjects_of(domain, "policies"), *state.subjects_of(domain, "rollouts")):
        for component, document in _documents(state, domain, subject):
            for names, text in secrets_in(document_of(document)):
                if key := key_name_of(text):
                    yield secret_pb2.Secret(
                        resource=resource_name(domain, subject),
                        domain=domain,
                        field=f"{component}:{'.'.join(names)}".removeprefix(":"),
                        id=id_of(text),
                        key=key,
                    )


def _documents(state: State, domain: str, subject: str) -> Iterator[tuple[str, Struct]]:
    """Yields the configurations of a policy or a rollout, each after the name of its component."""
    if not exists(state, domain, subject):
        return
    rollout = ROLLOUT.read(state, domain, subject)
    if spec := rollout.target if rollout else POLICY.read(state, domain, subject):
        yield "", spec.configuration
        yield from ((name, each.configuration) for name, each in spec.components.items())
    if rollout:
        yield from (
            (name, each.document) for name, each in parts_of(rollout.action.apply_config, "")
        )
