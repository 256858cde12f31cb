"""What the updating process asks its verifier, and what it learns. Both exchange these as JSON.

After an upgrade of the agent, the verifier is newer than the running service. So an answer must never get a new field.
"""

from __future__ import annotations

from dataclasses import dataclass

from souverix.node.updates.records import Grade, PinsInForce, Release, Target


@dataclass(frozen=True, slots=True, kw_only=True)
class Proof:
    """A release that the node has verified."""

    version: str
    payload: str
    #: The digest that is signed.
    digest: str
    image_id: str = ""
    grade: Grade = Grade.NONE
    signer: str = ""
    #: Names the signer's key. The grade holds while that key is pinned.
    key_digest: str = ""
    #: 0: the grade has none.
    counter: int = 0

    @classmethod
    def of(cls, target: Target) -> Proof:
        """Returns what names the release of a target."""
        release = target.release or Release()
        return cls(
            version=target.version,
            payload=target.payload,
            digest=release.digest,
            image_id=release.image_id,
        )

    @property
    def identity(self) -> tuple[str, ...]:
        """Equal for proofs of the same release."""
        return self.version, self.payload, self.digest, self.image_id

    def is_about(self, target: Target) -> bool:
        """Returns whether a target names this release."""
        return self.identity == Proof.of(target).identity


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """Which pins are in force for a component, and may it get a target?"""

    component: str
    #: The text of the owner's file.
    pins: str
    #: The successions that the node has followed before, and those that its controller has sent.
    accepted: tuple[str, ...] = ()
    offered: tuple[str, ...] = ()
    #: None: only the pins are asked for.
    target: Target | None = None
    highest_counter: int = 0
    #: The releases that have run lately.
    recent: tuple[Proof, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The answer. Without `proof`, a pinned component must not get the target."""

    pins: PinsInForce
    #: The successions that lead from the owner's file to the pins in force.
    followed: tuple[str, ...] = ()
    #: Name the keys that are pinned for the component.
    key_digests: tuple[str, ...] = ()
    proof: Proof | None = None
    #: Why there is no proof.
    refusal: str = ""
