"""The checks of `rules.py` that keep a release immutable (decision 136)."""

from __future__ import annotations

from controller.fleet.facts import resource_name
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.platforms import format_platform, release_contents
from controller.fleet.supply.release_index import VersionClaim, claim_subject
from controller.rpc.rules.change import FactChange
from controller.rpc.rules.content_use import use_of_release
from federation.errors import WrongState
from federation.events.aspects import RELEASE_CLAIM
from souverix.internal.v1 import facts_pb2
from souverix.v1.artifact_pb2 import ArtifactSpec

_ANOTHER_VERSION = "a version names one release for ever, so give this one another version"


def check_artifact(change: FactChange[ArtifactSpec]) -> None:
    """Refuses other content for a version, and the deletion of a release in use. Drafts the claim of a new version.

    Raises `WrongState`.
    """
    supply_policy = AdmissionPolicy(change.before, 0)
    if change.new is None:
        _check_deletion(change, supply_policy)
    elif change.old is None or _release(change.old) != _release(change.new):
        _check_edit(change)
        _check_version(change, supply_policy)
        _record_claim(change, change.new)


def _check_edit(change: FactChange[ArtifactSpec]) -> None:
    """An artifact keeps its release, but may get more platforms of it, or the value that conflicts with it."""
    if change.old is None:
        return
    identity, contents = _release(change.written)
    values = (_release(each.body()) for each in change.before.siblings(change.key))
    if not any(each == identity and held.items() <= contents.items() for each, held in values):
        name = resource_name(*change.key[:2])
        raise WrongState(
            f"kind, component, version and content of {name} cannot be changed; create another artifact with another "
            "version",
            subject=name,
        )


def _check_version(change: FactChange[ArtifactSpec], supply_policy: AdmissionPolicy) -> None:
    new, domain, index = change.written, change.key.domain, supply_policy.index
    for version in (new.version, f"{new.component}-{new.version}"):
        declared = list(index.declared(domain, version, new.component))
        claim = index.claim(domain, version, new.component)
        in_force = supply_policy.release_artifacts(domain, version, new.component)
        taken = [claim] if claim is not None else [each.claim for each in in_force or declared]
        if taken and all(each.digest != new.digest for each in taken):
            raise WrongState(f"{taken[0]}; {_ANOTHER_VERSION}", domain=taken[0].domain)
        for each in declared:
            if each.claim.digest == new.digest and not _agree(each.write.body(), new):
                raise WrongState(
                    f"{each.name} has this digest with other platforms; declare the same",
                    subject=each.name,
                )


def _check_deletion(change: FactChange[ArtifactSpec], supply_policy: AdmissionPolicy) -> None:
    if change.old is None:
        return
    domain, subject, _ = change.key
    name, claim = resource_name(domain, subject), _claim_of(change, change.old)
    release = supply_policy.release_artifacts(domain, claim.version, claim.component)
    is_own = any(each.name == name for each in release)
    contents = _release(change.old)[1].items()
    has_copy = is_own and any(
        each.name != name and contents <= _release(each.write.body())[1].items() for each in release
    )
    is_asked = getattr(change.request, "force", False)
    if not (is_asked or has_copy) and (use := use_of_release(change.after.state, claim)):
        raise WrongState(
            f"{name} is in use: {use}; delete it with force if you mean it", subject=name
        )


def _record_claim(change: FactChange, spec: ArtifactSpec) -> None:
    domain, subject = change.key.domain, claim_subject(spec.component, spec.version)
    if RELEASE_CLAIM.read(change.after, domain, subject) is None:
        claim = facts_pb2.ReleaseClaim(
            component=spec.component,
            version=spec.version,
            digest=spec.digest,
            content_digests=[content.digest for content in spec.platforms],
        )
        change.context.write(domain, subject, RELEASE_CLAIM, claim)


def _claim_of(change: FactChange, spec: ArtifactSpec) -> VersionClaim:
    return VersionClaim(change.key.domain, spec.component, spec.version, spec.digest)


def _release(spec: ArtifactSpec) -> tuple[tuple[object, ...], dict[str, tuple[str, ...]]]:
    """Returns what is immutable in an artifact: its identity, and its contents by platform."""
    contents = {
        format_platform(each.platform): (
            each.digest,
            each.image_id,
            *(p.digest for p in each.payloads),
        )
        for each in release_contents(spec)
    }
    return (spec.kind, spec.component, spec.version, spec.digest), contents


def _agree(one: ArtifactSpec, other: ArtifactSpec) -> bool:
    """Tells whether two artifacts of one digest have the same content for each platform that both have."""
    first, second = _release(one)[1], _release(other)[1]
    is_same_form = bool(one.platforms) == bool(other.platforms)
    return is_same_form and all(
        first[name] == second[name] for name in first.keys() & second.keys()
    )
