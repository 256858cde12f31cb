"""The replicated record of each controller's version and feature level.

A controller writes the record in its own domain, so links and bundles carry it to all controllers that it shares events
with. The record changes only with an upgrade or a rollback.

An air-gapped site may never send a bundle, so the parent also records the build with which a child joins. That record
counts until the child's own arrives.
"""

from collections.abc import Iterable
from typing import Final

from controller.fleet.state_view import StateView, get_authority_table
from federation.events.aspects import CONTROLLER_BUILD
from federation.events.features import FIRST_LEVEL
from federation.events.identifiers import Key
from federation.events.merge import Siblings
from federation.writes.proposal import Proposal
from souverix.v1.build_pb2 import Build

#: Longer versions are truncated, because a peer can claim any string.
MAX_VERSION_LENGTH: Final = 64

#: The only release that does not name its build when it joins.
FIRST_BUILD: Final = Build(version="0.1.0", feature_level=FIRST_LEVEL)


def get_build_key(domain: str) -> Key[Build]:
    """Returns the key under which a domain's controller publishes its build."""
    return Key(domain, f"builds/{domain}", CONTROLLER_BUILD)


def find_oldest_build(builds: Iterable[Build]) -> Build:
    """Returns the build with the lowest feature level, and among those, the lowest version."""
    # Versions of one level differ only in their patch number, so the shorter string is the lower version.
    return min(builds, key=lambda build: (build.feature_level, len(build.version), build.version))


def read_build(state_view: StateView, domain: str) -> Build | None:
    """Returns the last known build of a domain's own controller, or None if none has arrived."""
    return _find_latest(_list_published(state_view, domain) or state_view.siblings(get_build_key(domain)))


def is_lagging(build: Build | None, level: int) -> bool:
    """Returns whether a controller may not understand a feature level. `build` is None if it is unknown."""
    return build is None or build.feature_level < level


def is_unpublished(state_view: StateView, domain: str, build: Build | None) -> bool:
    """Returns whether the controller of `domain` can and must publish `build`, which is None if not yet known."""
    record = get_authority_table(state_view).records.get(domain)
    is_member = record is not None and bool(record.controller)
    # The parent's record is not enough, because 0.1.0 reads only a controller's own.
    return build is not None and is_member and _find_latest(_list_published(state_view, domain)) != _normalize(build)


def record_joined_build(proposal: Proposal, domain: str, build: Build, *, principal: str) -> None:
    """Drafts the build of a child that joins. It supersedes the build of a controller that the child replaces."""
    proposal.write(*get_build_key(domain), _normalize(build), principal=principal)


def publish_build(proposal: Proposal, build: Build | None) -> None:
    """Drafts this controller's build record, unless it is up to date."""
    identity = proposal.identity
    if build is not None and is_unpublished(proposal, identity.domain, build):
        proposal.write(*get_build_key(identity.domain), build, principal=f"controller:{identity.controller}")


def _list_published(state_view: StateView, domain: str) -> Siblings[Build]:
    """Returns the records that the domain's controller has written itself."""
    record = get_authority_table(state_view).get_record(domain)
    writes = state_view.siblings(get_build_key(domain))
    return tuple(write for write in writes if record is not None and write.origin.controller == record.controller)


def _find_latest(writes: Siblings[Build]) -> Build | None:
    # After a restore, the newest incarnation is right, whatever its clock says.
    return _normalize(max(writes, key=lambda write: write.dot).body()) if writes else None


def _normalize(build: Build) -> Build:
    # No release has a lower level, and claiming one would block even the writes that every release understands.
    return Build(version=build.version[:MAX_VERSION_LENGTH], feature_level=max(build.feature_level, FIRST_LEVEL))
