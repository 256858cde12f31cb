"""Lets a plan use artifacts that are not written yet, because `apply` writes them together with the policy."""

import time
from collections.abc import Iterable
from typing import Any

from controller.features.supply.artifacts import ArtifactMethods
from controller.features.supply.verifier import ArtifactVerifier
from controller.fleet.assumed_state import AssumedState
from federation.errors import InvalidField, InvalidWrite
from federation.events.aspects import ARTIFACT, ARTIFACT_VERDICT, EXISTENCE
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import Existence
from souverix.v1.artifact_pb2 import Artifact

#: Maximum number of hypothetical artifacts in a preview. Each of them is verified.
MAX_ASSUMED_ARTIFACTS = 256

#: Artifact specs by domain and subject.
AssumedArtifacts = dict[tuple[str, str], Any]


def select_artifacts(state: FederationState, domain: str, artifacts: Iterable[Artifact]) -> AssumedArtifacts:
    """Validates and returns the artifacts that nodes in the subtree of `domain` can use. Raises `InvalidField`."""
    tree, selected = state.authority, AssumedArtifacts()
    for artifact in artifacts:
        try:
            owner, subject = ArtifactMethods.kind.parse_name(artifact.name)
            ArtifactMethods.check(artifact.spec)
        except InvalidWrite as error:
            raise InvalidField("artifacts", f"contains the invalid artifact {artifact.name[:160]}: {error}") from error
        if tree.is_within(domain, owner) or tree.is_within(owner, domain):
            selected[owner, subject] = artifact.spec
    if len(selected) > MAX_ASSUMED_ARTIFACTS:
        raise InvalidField("artifacts", f"has more than {MAX_ASSUMED_ARTIFACTS} related entries")
    return selected


async def assume_artifacts(
    state: FederationState, verifier: ArtifactVerifier, artifacts: AssumedArtifacts
) -> AssumedState:
    """Returns a view of `state` in which the artifacts exist, with the verdicts that they would get."""
    view, now_ms = AssumedState(state), time.time_ns() // 1_000_000
    for (domain, subject), spec in artifacts.items():
        verdict = await verifier.compute_verdict(domain, spec, now_ms, subject=subject)
        view.assume(Key(domain, subject, EXISTENCE), Existence(exists=True))
        view.assume(Key(domain, subject, ARTIFACT), spec)
        view.assume(Key(domain, subject, ARTIFACT_VERDICT), verdict)
    return view
