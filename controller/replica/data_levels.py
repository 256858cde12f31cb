"""Finds the feature level that stored data requires, for a controller that is about to receive that data.

The write path checks an event only against its recipients at the time, so a join and a domain move must check again.
"""

from typing import Final

from controller.fleet.skew.builds import read_build
from controller.fleet.skew.unknown_data import DIRECTIVE_ASPECTS
from controller.fleet.state_view import exists
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import VersionSkew
from federation.events.aspects import EXISTENCE
from federation.events.features import FIRST_LEVEL, PLACEHOLDER_ASPECTS, get_aspect_level, list_event_features
from federation.state.scan import StateScan
from federation.state.state import FederationState
from federation.writes.move_copies import COPIED_KINDS
from souverix.formatting import format_build
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL

#: Superseded revisions and past enrollments have no effect, and nobody can edit them.
_CHECKED_KINDS: Final = sorted({*COPIED_KINDS, "jobs"} - {"revisions", "enrollments"})

#: The lowest level that can understand a feature that this build does not know.
_UNKNOWN_LEVEL: Final = FEATURE_LEVEL + 1


async def find_data_level(state: FederationState, domain: str) -> int:
    """Returns the level that a domain's event types and resources other than nodes require."""
    levels = {
        _UNKNOWN_LEVEL if aspect in PLACEHOLDER_ASPECTS else get_aspect_level(aspect)
        for aspect in DIRECTIVE_ASPECTS
        if state.digests.has_values(domain, aspect)
    }
    subjects = [subject for kind in _CHECKED_KINDS for subject in state.iter_subjects(domain, kind)]
    async for subject in iter_in_slices(subjects):
        scan = StateScan(state)
        aspects = scan.aspects(domain, subject)
        if EXISTENCE not in aspects or exists(scan, domain, subject):
            writes = (write for aspect in DIRECTIVE_ASPECTS.intersection(aspects) for write in aspects[aspect])
            levels.update(feature.level or _UNKNOWN_LEVEL for write in writes for feature in list_event_features(write))
    return max(levels, default=FIRST_LEVEL)


async def find_join_skew(replica: Replica, domain: str, parent: str, build: Build) -> VersionSkew | None:
    """Returns why `build` is too old to serve `domain`, which need not exist yet, or None if it is not.

    A build is always new enough if it has the level of this replica, or of the domain's present controller. A lost host
    can therefore be replaced with the release that it ran, even if someone has overridden the skew check since.
    """
    state, tree = replica.state, replica.state.authority
    present_build = read_build(state, domain) if tree.has_controller(domain) else None
    if build.feature_level >= min(each.feature_level for each in (replica.build, present_build) if each):
        return None
    subtree = tree.list_subtree(domain) if domain in tree.records else ()
    for source in dict.fromkeys((*(tree.get_path(parent) or ()), *subtree)):
        if (level := await find_data_level(state, source)) > build.feature_level:
            return VersionSkew(
                f"the data of {source} requires feature level {level}, which the new host of {domain} "
                f"({format_build(build)}) could not apply; upgrade it first",
                domain=source,
                required_feature_level=str(level),
            )
    return None
