"""Rotates the CAs and the root CA of a local federation, with the same calls as `souverixctl`."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from souverix.client import ApiError, Client, Context
from souverix.client.client import Unary, create_renewer
from souverix.trust.ca import new_root, verify_csr
from souverix.trust.certificates import parse_der, to_der
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key
from souverix.trust.root_ca_rotation import sign_rotation
from souverix.v1 import rotation_pb2
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.federation import LocalFederation
from tools.lab.waiting import DEADLINE_S, wait_until

SWITCH, FINISH = rotation_pb2.ROTATION_STEP_SWITCH, rotation_pb2.ROTATION_STEP_FINISH


class Operator:
    """A user of one domain, with their current certificate. All methods block, and raise `ApiError`."""

    def __init__(self, federation: LocalFederation, domain: str, name: str = "operator") -> None:
        self.domain = domain
        self.directory = federation.certificates.leaf(domain, Kind.USER, name)
        self._federation = federation
        #: The signing root CA, which is replaced when its successor is created.
        self.root = federation.certificates.root

    def call[Reply](self, request: Unary[Reply], at: str = "") -> Reply:
        """Calls a domain's controller, by default the operator's own."""
        with Client(self._context(at or self.domain)) as client:
            return client.call(request)

    def follow(self) -> None:
        """Fetches new roots and CAs, and renews the operator's certificate if needed."""
        create_renewer(self._context(self.domain)).apply_ca_rotations(lambda note: None)

    def status(self, domain: str) -> rotation_pb2.Rotation:
        """Returns the status of a domain's rotation."""
        return self.call(rotation_pb2.GetRotationRequest(domain=domain)).rotation

    def start(self, domain: str, **fields: Any) -> None:
        """Starts a CA rotation. For the root domain, also signs the new CA."""
        self.call(rotation_pb2.StartRotationRequest(domain=domain, **fields))
        if not self._federation.plan(domain).parent:
            self.sign(domain)

    def sign(self, domain: str) -> None:
        """Signs the root domain's new CA."""
        request = wait_until(lambda: self.status(domain).request, "the controller's request")
        rotation = self.status(domain)
        cas = [parse_der(der) for der in rotation.certificates]
        superseded_cas = cas if rotation.state.HasField("compromise_time") else ()
        signed = self.root.issue_successor(verify_csr(request), cas[0], datetime.now(UTC), supersedes=superseded_cas)
        self.call(rotation_pb2.SignRotationRequest(domain=domain, certificate=to_der(signed)))

    def start_root(self, **fields: Any) -> None:
        """Creates a new root CA, and starts the rotation to it."""
        domain, now = self.root.identity.domain, datetime.now(UTC)
        successor = new_root(new_tls_key(), TRUST_DOMAIN, domain, now)
        like = parse_der(self.status(domain).certificates[0])
        new = rotation_pb2.NewRoot(
            rotation=sign_rotation(self.root, successor.certificate),
            ca_certificate=to_der(successor.issue_successor(like.public_key(), like, now)),
        )
        self.call(rotation_pb2.StartRotationRequest(domain=domain, new_root=new, **fields))
        self.root = successor

    def advance(
        self, domain: str, step: rotation_pb2.RotationStep, meanwhile: Callable[[], None] | None = None, **fields: Any
    ) -> None:
        """Advances the rotation once no client would be locked out. Calls `meanwhile` or `follow` before each try."""

        def attempt() -> bool:
            (meanwhile or self.follow)()
            try:
                self.call(rotation_pb2.AdvanceRotationRequest(domain=domain, step=step, **fields))
            except ApiError as error:
                if error.reason != "ROTATION_NOT_READY":
                    raise
                return False
            return True

        wait_until(attempt, f"the next phase of the rotation of {domain}")

    def _context(self, domain: str) -> Context:
        return Context(
            server=self._federation.server(domain),
            tls=str(self.directory),
            server_name=self._federation.certificates.server_name(domain),
            timeout_s=DEADLINE_S,
            retry_for_s=DEADLINE_S,
            auto_renew=False,  # The certificate changes only in `follow`.
        )
