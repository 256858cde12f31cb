"""Rejects a client write that some of its recipients would not understand, or that would erase unknown data.

An event reaches the controllers of its domain, its ancestors and its descendants. A recipient *lags* if its feature
level is unknown, or lower than the level that the write requires. Only the features that a write adds or changes count.
For example, with a role of level 2 and a zone at level 1:

    write                                           result
    bind the role in the root domain                rejected without an override
    bind the role in a sibling of the zone          accepted, because the zone does not receive it
    remove a member from the root domain's binding  accepted, because the role is unchanged
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from controller.fleet.skew.builds import is_lagging, read_build
from controller.fleet.state_view import exists, summarize_names
from controller.fleet.twin.domain import is_known_domain
from controller.fleet.twin.progress import is_revoked
from federation.errors import VersionSkew
from federation.events.aspects import ATTENTION_MARK, DECLARED, EXISTENCE, PLACEMENT
from federation.events.features import FIRST_LEVEL, Feature, get_aspect_level, list_event_features
from federation.events.identifiers import Key, Lane
from federation.fields.values import read_value
from federation.state.state import FederationState
from federation.writes.proposal import Proposal, Savepoint
from federation.writes.transfers import authority_key
from souverix.formatting import format_build
from souverix.internal.v1.aspect_pb2 import RETENTION_REPORTS
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL

#: Maximum number of controllers or features that an error or an audit entry names.
MAX_NAMES: Final = 10

#: Audit entries and node reports only describe what has happened. A client write copies reports when it moves a node.
#: A mark on a newer kind of attention item has no effect on an older controller, which never raises that kind.
_CHECKED_ASPECTS: Final = frozenset(
    aspect for aspect in DECLARED if aspect.lane is not Lane.AUDIT and aspect.options.retention != RETENTION_REPORTS
).difference((ATTENTION_MARK,))

#: The records that clients edit. Each transition or placement is meant to replace the whole previous record.
_EDITED_ASPECTS: Final = frozenset(
    aspect for aspect in DECLARED if aspect.options.HasField("write") and not aspect.options.history
).difference((PLACEMENT,))


class _Change(NamedTuple):
    """The features of one record before and after a write."""

    key: Key
    old: list[Feature]
    new: list[Feature]


def find_lagging_controllers(
    state: FederationState, domain: str, level: int, own_build: Build | None
) -> dict[str, Build | None]:
    """Returns the builds, by controller ID, of the recipients of a domain's events that may not understand `level`."""
    builds = {state.controller: own_build}
    for related in state.authority.list_related((domain,)):
        if has_active_controller(state, related):
            builds.setdefault(state.authority.records[related].controller, read_build(state, related))
    return {controller: build for controller, build in builds.items() if is_lagging(build, level)}


def has_active_controller(state: FederationState, domain: str) -> bool:
    """Returns whether a domain in the tree has its own controller that receives events, as it is not revoked."""
    controller = state.authority.records[domain].controller
    return bool(controller) and is_known_domain(state, domain) and not is_revoked(state, controller)


def require_override(errors: Iterable[VersionSkew], *, has_override: bool) -> dict[str, str]:
    """Raises the first of `errors`, unless the caller overrides them. Returns the audit details of the override."""
    details: dict[str, str] = {}
    for error in errors:
        if not has_override:
            raise error
        details |= {name: value for name, value in error.metadata.items() if name not in ("domain", "next_step")}
    return details


def build_incomplete_move_error(controller: str, domain: str, subject: str) -> VersionSkew:
    """Builds the error for a move that would leave events of unknown types behind.

    Callers must allow an override, because a compromised controller can write a type that no release will ever know.
    """
    return VersionSkew(
        f"cannot move {subject}: it has events from a newer release, which {controller} cannot copy",
        domain=domain,
        erased_data="events of unknown types",
        next_step=f"upgrade {controller}, or pass --allow-version-skew to leave these events behind",
    )


def format_builds(builds: Mapping[str, Build | None]) -> str:
    """Lists controllers with their builds, or returns an empty string if there are none."""
    names = [f"{name} ({format_build(build) if build else 'version unknown'})" for name, build in builds.items()]
    return summarize_names(sorted(names), MAX_NAMES)


class VersionSkewChecker:
    """Checks the events of one request. Reads a domain's recipients once, however many items the request has."""

    def __init__(self, proposal: Proposal, own_build: Build | None, *, has_override: bool) -> None:
        self._proposal = proposal
        self._own_build = own_build
        self._has_override = has_override
        self._lagging: dict[tuple[str, int], str] = {}

    def __call__(self, savepoint: Savepoint) -> dict[str, str]:
        """Checks the events drafted since `savepoint`. Returns the audit details of an override that was needed.

        Raises `VersionSkew` if the write needs an override that the caller has not given, or that is not possible.
        """
        proposal = self._proposal
        changes = list(_iter_changes(proposal, savepoint))
        if not changes:
            return {}
        keys = proposal.replaced_since(savepoint)
        if any(key.aspect.options.revokes for key in keys):
            return {}
        for change in changes:
            _check_core_event(change.key, self._get_lagging)
        if _is_deletion(proposal, keys):
            return {}  # A deletion can withdraw access, and is how an operator gets rid of unsupported data.
        errors = (*_find_erasures(proposal, changes), *_find_unsupported_features(changes, self._get_lagging))
        return require_override(errors, has_override=self._has_override)

    def _get_lagging(self, domain: str, level: int) -> str:
        if (domain, level) not in self._lagging:
            self._lagging[domain, level] = _describe_lagging(self._proposal, domain, level, self._own_build)
        return self._lagging[domain, level]


def _is_deletion(proposal: Proposal, keys: Collection[Key]) -> bool:
    """Returns whether a write deletes a resource, without creating or editing another."""
    deletes = any(key.aspect == EXISTENCE and not exists(proposal, key.domain, key.subject) for key in keys)
    return deletes and not any(
        key.aspect in _EDITED_ASPECTS and exists(proposal, key.domain, key.subject) for key in keys
    )


def _iter_changes(proposal: Proposal, savepoint: Savepoint) -> Iterator[_Change]:
    """Yields the drafted records that use a feature before or after the write."""
    replaced = proposal.replaced_since(savepoint)
    for key, siblings in replaced.items():
        if key.aspect not in _CHECKED_ASPECTS or (write := proposal.winner(key)) is None:
            continue
        # A new resource inherits nothing from a deleted one with the same ID.
        is_update = siblings and Key(key.domain, key.subject, EXISTENCE) not in replaced
        old = list_event_features(read_value(key, siblings, proposal.state.rank)) if is_update else []
        new = list_event_features(write)
        if old or new:
            yield _Change(key, old, new)


def _check_core_event(key: Key, get_lagging: Callable[[str, int], str]) -> None:
    """Raises `VersionSkew` if a recipient would ignore an event that decides which other events are valid."""
    level = get_aspect_level(key.aspect)
    if level == FIRST_LEVEL or not key.aspect.options.HasField("core"):
        return
    if lagging := get_lagging(key.domain, level):
        raise VersionSkew(
            f"the write uses the event type {key.aspect}, which requires feature level {level}, but would reach "
            f"{lagging}. This cannot be overridden, because controllers would disagree about which events are valid",
            domain=key.domain,
            required_feature_level=str(level),
            lagging_controllers=lagging,
            next_step="upgrade these controllers",
        )


def _find_erasures(proposal: Proposal, changes: Iterable[_Change]) -> Iterator[VersionSkew]:
    for key, old, new in changes:
        erased = Counter(use.name for use in old if use.level is None) - Counter(use.name for use in new)
        if erased and key.aspect in _EDITED_ASPECTS:
            names = summarize_names(sorted(erased), MAX_NAMES)
            yield VersionSkew(
                f"the write would erase data from {key.subject} that {proposal.identity.controller} is too old to "
                f"understand: {names}",
                domain=key.domain,
                erased_data=names,
                next_step="change only individual fields, upgrade the controller, or pass --allow-version-skew",
            )


def _find_unsupported_features(changes: list[_Change], get_lagging: Callable[[str, int], str]) -> Iterator[VersionSkew]:
    existing = {(change.key.domain, feature) for change in changes for feature in change.old}
    levels_by_domain: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for key, old, new in changes:
        if key.aspect in _EDITED_ASPECTS:
            added = list(Counter(new) - Counter(old))
        else:  # A derived record, such as a policy's revision, repeats the values of another record.
            added = [feature for feature in new if (key.domain, feature) not in existing]
        for feature in added:
            levels_by_domain[key.domain][feature.name] = feature.level or FEATURE_LEVEL + 1
    for domain, levels in levels_by_domain.items():
        level = max(levels.values())
        if lagging := get_lagging(domain, level):
            names = summarize_names(sorted(name for name in levels if levels[name] == level), MAX_NAMES)
            yield VersionSkew(
                f"the write uses {names}, which requires feature level {level}, but would reach {lagging}",
                domain=domain,
                required_feature_level=str(level),
                lagging_controllers=lagging,
                next_step="upgrade these controllers, or pass --allow-version-skew",
            )


def _describe_lagging(proposal: Proposal, domain: str, level: int, own_build: Build | None) -> str:
    """Lists a domain's lagging recipients with their builds, or returns an empty string if there are none."""
    state = proposal.state
    lagging = find_lagging_controllers(state, domain, level, own_build)
    if domain not in state.authority.records and (record := authority_key(domain).read(proposal)):
        # This write creates the domain, which is therefore not in the tree yet.
        upstream = state.authority.controllers_on_path(record.parent)
        related = find_lagging_controllers(state, record.parent, level, own_build)
        lagging |= {controller: build for controller, build in related.items() if controller in upstream}
        if record.controller:
            lagging[record.controller] = None
    return format_builds(lagging)
