"""Admission checks that keep releases immutable, so that a version means the same content on every node."""

from controller.fleet.state_view import get_resource_name
from controller.fleet.supply.platforms import format_platform, release_contents
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.release_index import VersionClaim, claim_subject
from controller.rpc.admission.change import RecordChange
from controller.rpc.admission.content_use import find_release_use
from federation.errors import WrongState
from federation.events.aspects import RELEASE_CLAIM
from souverix.internal.v1 import records_pb2
from souverix.v1.artifact_pb2 import ArtifactSpec

_IMMUTABILITY_HINT = "releases are immutable; use a different version for this artifact"


def check_artifact(change: RecordChange[ArtifactSpec]) -> None:
    """Rejects different content for an existing version, and the deletion of a release that is in use.

    For a new version, also records the digest that the version is bound to. Raises `WrongState`.
    """
    supply_policy = SupplyPolicyEvaluator(change.before, 0)
    if change.new is None:
        _check_deletion(change, supply_policy)
    elif change.old is None or _immutable_fields(change.old) != _immutable_fields(change.new):
        _check_edit(change)
        _check_version(change, supply_policy)
        _record_claim(change, change.new)


def _check_edit(change: RecordChange[ArtifactSpec]) -> None:
    """Rejects changes to an artifact's release, except adding platforms or restoring a conflicting value."""
    if change.old is None:
        return
    identity, contents = _immutable_fields(change.new_value)
    old_releases = (_immutable_fields(sibling.body()) for sibling in change.before.siblings(change.key))
    if not any(
        old_identity == identity and old_contents.items() <= contents.items()
        for old_identity, old_contents in old_releases
    ):
        name = get_resource_name(*change.key[:2])
        raise WrongState(
            f"the kind, component, version and content of {name} are immutable; create a new artifact "
            "with a different version",
            subject=name,
        )


def _check_version(change: RecordChange[ArtifactSpec], supply_policy: SupplyPolicyEvaluator) -> None:
    """Raises `WrongState` if the artifact's version already exists with different content."""
    new, domain, index = change.new_value, change.key.domain, supply_policy.index
    for version in (new.version, f"{new.component}-{new.version}"):
        declared_artifacts = list(index.declared_artifacts(domain, version, new.component))
        claim = index.claim(domain, version, new.component)
        active_artifacts = supply_policy.release_artifacts(domain, version, new.component)
        existing_claims = (
            [claim] if claim is not None else [artifact.claim for artifact in active_artifacts or declared_artifacts]
        )
        if existing_claims and all(existing.digest != new.digest for existing in existing_claims):
            raise WrongState(f"{existing_claims[0]}; {_IMMUTABILITY_HINT}", domain=existing_claims[0].domain)
        for other in declared_artifacts:
            if other.claim.digest == new.digest and not _platforms_match(other.write.body(), new):
                raise WrongState(
                    f"{other.name} has the same digest but different platform contents; the platform "
                    "contents must match",
                    subject=other.name,
                )


def _check_deletion(change: RecordChange[ArtifactSpec], supply_policy: SupplyPolicyEvaluator) -> None:
    """Raises `WrongState` if the artifact is in use, unless the deletion is forced or an equivalent artifact
    remains.
    """
    if change.old is None:
        return
    domain, subject, _ = change.key
    name, claim = get_resource_name(domain, subject), _build_claim(change, change.old)
    release = supply_policy.release_artifacts(domain, claim.version, claim.component)
    is_in_release = any(artifact.name == name for artifact in release)
    contents = _immutable_fields(change.old)[1].items()
    has_copy = is_in_release and any(
        artifact.name != name and contents <= _immutable_fields(artifact.write.body())[1].items()
        for artifact in release
    )
    is_forced = getattr(change.request, "force", False)
    if not (is_forced or has_copy) and (use := find_release_use(change.after.state, change.nodes, claim)):
        raise WrongState(f"{name} is in use: {use}; use the force option to delete it anyway", subject=name)


def _record_claim(change: RecordChange, spec: ArtifactSpec) -> None:
    """Binds the artifact's version to its digest, unless the version is already bound in this domain."""
    domain, subject = change.key.domain, claim_subject(spec.component, spec.version)
    if RELEASE_CLAIM.read(change.after, domain, subject) is None:
        claim = records_pb2.ReleaseClaim(
            component=spec.component,
            version=spec.version,
            digest=spec.digest,
            content_digests=[content.digest for content in spec.platforms],
        )
        change.context.write(domain, subject, RELEASE_CLAIM, claim)


def _build_claim(change: RecordChange, spec: ArtifactSpec) -> VersionClaim:
    return VersionClaim(change.key.domain, spec.component, spec.version, spec.digest)


def _immutable_fields(spec: ArtifactSpec) -> tuple[tuple[object, ...], dict[str, tuple[str, ...]]]:
    """Returns an artifact's immutable fields: its identity, and its contents by platform."""
    contents = {
        format_platform(content.platform): (
            content.digest,
            content.image_id,
            *(payload.digest for payload in content.payloads),
        )
        for content in release_contents(spec)
    }
    return (spec.kind, spec.component, spec.version, spec.digest), contents


def _platforms_match(spec: ArtifactSpec, other: ArtifactSpec) -> bool:
    """Returns whether two artifacts with the same digest have the same content for all platforms that they share."""
    contents, other_contents = _immutable_fields(spec)[1], _immutable_fields(other)[1]
    is_same_form = bool(spec.platforms) == bool(other.platforms)
    return is_same_form and all(
        contents[name] == other_contents[name] for name in contents.keys() & other_contents.keys()
    )
