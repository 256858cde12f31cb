"""The JSON request and response exchanged between the updater service and its verifier subprocess.

After an agent upgrade, the verifier is newer than the running service, so the response must never gain new fields.
"""

from dataclasses import dataclass

from souverix.node.updates.records import EffectivePins, Release, Target, VerificationGrade


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseProof:
    """A release that the node has verified."""

    version: str
    payload: str
    #: The digest that is signed.
    digest: str
    image_id: str = ""
    grade: VerificationGrade = VerificationGrade.NONE
    signer: str = ""
    #: The digest of the signer's key. The grade is valid only while that key is pinned.
    key_digest: str = ""
    #: The release counter, or 0 if the grade has no counter.
    counter: int = 0

    @classmethod
    def from_target(cls, target: Target) -> ReleaseProof:
        """Returns a record that identifies the target's release, with no verification result yet."""
        release = target.release or Release()
        return cls(version=target.version, payload=target.payload, digest=release.digest, image_id=release.image_id)

    @property
    def identity(self) -> tuple[str, ...]:
        """The fields that identify the release."""
        return self.version, self.payload, self.digest, self.image_id

    def matches(self, target: Target) -> bool:
        """Returns whether `target` refers to this release."""
        return self.identity == ReleaseProof.from_target(target).identity


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifierRequest:
    """Asks the verifier for a component's effective pins and, optionally, to verify a target."""

    component: str
    #: The content of the owner's pins file.
    pins: str
    #: The key rotations that the node has already accepted, and those offered by its controller.
    accepted: tuple[str, ...] = ()
    offered: tuple[str, ...] = ()
    #: If None, only the pins are evaluated.
    target: Target | None = None
    highest_counter: int = 0
    #: The releases that have run recently.
    recent: tuple[ReleaseProof, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifierResponse:
    """The verifier's response. Without `proof`, the target must not be installed on a pinned component."""

    pins: EffectivePins
    #: The key rotations that lead from the owner's pins file to the effective pins.
    followed: tuple[str, ...] = ()
    #: The digests of the keys that are pinned for the component.
    key_digests: tuple[str, ...] = ()
    proof: ReleaseProof | None = None
    #: Why the release was rejected.
    refusal: str = ""
