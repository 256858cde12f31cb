"""SecretService: provides the public keys for encrypting domain secrets, and lists the secrets in use."""

from functools import cache

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.secrets.reconciler import SecretKeyReconciler
from controller.fleet import recovery
from controller.fleet.awaiting_domains import require_joined
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.secret_history import SecretScan
from controller.fleet.secret_keys import compute_revocation_digest, get_current_secret_key, get_key_holder_domain
from controller.fleet.twin.domain import check_domain
from controller.pki.domain_keys import DomainKeys
from controller.replica.replica import Replica
from controller.rpc.paging import paginate
from controller.rpc.scopes import DomainScope
from controller.rpc.services import ServicePart
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import DomainOutOfScope
from federation.limits.values import check_id
from federation.state.recovery import Action, recovery_mode_error
from souverix.trust.secret_values import parse_key_domain
from souverix.v1 import secret_pb2


class SecretService(ServicePart):
    """Implements the SecretService RPCs."""

    def __init__(self, replica: Replica, reconciler: SecretKeyReconciler) -> None:
        super().__init__(replica)
        self._reconciler = reconciler
        self._keys = DomainKeys(replica.keys.store, replica.state, replica.config.controller)

    async def request_secret_key(
        self, request: secret_pb2.RequestSecretKeyRequest, caller: Caller
    ) -> secret_pb2.RequestSecretKeyResponse:
        """Returns a domain's public key. If it does not exist yet, triggers its creation and returns no key.

        Raises:
            NotFound: If the domain does not exist.
            DomainOutOfScope: If the domain is upstream of this controller.
            WrongState: If the domain awaits its controller.
            InRecoveryMode: If this controller or the key's owner is in recovery mode.
        """
        state, domain = self._state, check_id(request.domain, "domain")
        check_domain(state, domain)
        require_joined(state.authority, domain, f"encrypt secrets for {domain}")
        controller = delivering_controller(state.authority, domain)
        # An upstream key may be outdated, because this controller cannot see whether a controller in another branch has
        # been revoked or retired.
        if not state.authority.is_within(domain, self._replica.config.controller.domain):
            raise DomainOutOfScope(
                f"domain {domain} is upstream of this controller; request its encryption key from {controller}",
                domain=domain,
            )
        self._replica.recovery.require(Action.ACCEPT_CIPHERTEXT)
        holder = get_key_holder_domain(state, domain)
        if controller and recovery.recovering_since_ms(state, holder) is not None:
            raise recovery_mode_error(controller, Action.ACCEPT_CIPHERTEXT)
        key = get_current_secret_key(state, domain)
        if key is not None and key.revocation_digest != compute_revocation_digest(state, domain):
            key = None  # Its controller has not learned of a revocation yet.
        if key is None:
            self._replica.require_leader()
            self._reconciler.request_keys()
        return secret_pb2.RequestSecretKeyResponse(key=key, controller=controller)

    async def list_secrets(
        self, request: secret_pb2.ListSecretsRequest, caller: Caller
    ) -> secret_pb2.ListSecretsResponse:
        """Returns a page of secrets."""
        scan = SecretScan(self._state)
        batches = (
            batch
            for domain in DomainScope(self._replica, request, caller).domains()
            if self._replica.authorizer.allows(Role.VIEWER, caller, domain)
            for batch in scan.iter_batches(domain)
        )
        secrets = {
            f"{secret.resource} {secret.field} {secret.id}": secret
            async for batch in iter_in_slices(batches)
            for secret in batch
            if (secret.exposed if request.exposed else request.readable_by or not secret.removed)
        }
        readable_domains = self._find_domains_readable_by(request.readable_by) if request.readable_by else None
        is_lost = cache(self._keys.is_lost)
        has_private_key = cache(lambda name: self._keys.find_private_key(name) is not None)

        def build_entry(sort_key: str) -> secret_pb2.Secret | None:
            secret = secrets[sort_key]
            domain = parse_key_domain(secret.key)
            # A site that has moved keeps the keys of its former domain.
            is_former = domain not in self._state.authority.records
            if readable_domains is not None and not (
                domain in readable_domains or (is_former and secret.domain in readable_domains)
            ):
                return None
            current_key = get_current_secret_key(self._state, domain)
            secret.key_replaced = current_key is None or current_key.name != secret.key
            if has_private_key(secret.key):
                secret.key_lost = False
            elif is_lost(secret.key):
                secret.key_lost = True
            return secret

        return paginate(request, sorted(secrets), build_entry)

    def _find_domains_readable_by(self, reader: str) -> set[str]:
        """Returns the domains whose secrets can be decrypted by a controller in the subtree of `reader`."""
        tree = self._state.authority
        reader_domain = reader if reader in tree.records else tree.find_domain_served_by(reader)
        return {
            domain
            for subdomain in (tree.list_subtree(reader_domain) if reader_domain in tree.records else ())
            if (controller := tree.records[subdomain].controller)
            for domain in (*(tree.get_path(subdomain) or ()), *tree.find_domains_represented_by(controller))
        }
