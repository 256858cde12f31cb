"""Checks that a domain move gives no controller data that it is too old to understand.

The moved domain and its new ancestors start to receive each other's events. The write path checked these events only
against their recipients at the time.
"""

from typing import NamedTuple

from controller.fleet.skew.builds import read_build
from controller.fleet.skew_admission import build_incomplete_move_error, format_builds, require_override
from controller.replica.data_levels import find_data_level
from federation.errors import VersionSkew
from federation.events.aspects import DECLARED
from federation.events.features import FIRST_LEVEL, PLACEHOLDER_ASPECTS, get_aspect_level
from federation.state.state import FederationState
from souverix.internal.v1.moves_pb2 import DomainMove


class Transfer(NamedTuple):
    """The data of one domain, which a move sends to additional controllers."""

    domain: str
    #: The domains whose controllers start to receive the data.
    recipients: list[str]
    #: The feature level that the data requires.
    level: int


async def find_transfers(state: FederationState, move: DomainMove) -> list[Transfer]:
    """Returns the data that the moved domain and its new ancestors would receive from each other."""
    tree = state.authority
    ancestors = [domain for domain in tree.get_path(move.parent) or () if not tree.is_within(move.source, domain)]
    recipients = {move.source: ancestors} | {domain: [move.source] for domain in ancestors}
    return [Transfer(domain, recipients[domain], await find_data_level(state, domain)) for domain in recipients]


def check_move_skew(
    state: FederationState, move: DomainMove, transfers: list[Transfer], *, has_override: bool
) -> dict[str, str]:
    """Returns the audit details of an override that a move needs.

    Raises `VersionSkew` if the caller has not given the override, or if none is possible.
    """
    errors = []
    if any(state.digests.has_values(move.source, aspect) for aspect in PLACEHOLDER_ASPECTS):
        errors.append(build_incomplete_move_error(state.controller, move.source, move.source))
    for transfer in transfers:
        # The successor starts with core events of its own.
        if transfer.domain != move.source:
            core_events = transfer._replace(level=_find_core_level(state, transfer.domain))
            advice = "upgrade these controllers; this cannot be overridden, because they could accept invalid events"
            if error := _find_skew(state, core_events, advice):
                raise error
        if error := _find_skew(state, transfer, "upgrade these controllers, or pass --allow-version-skew"):
            errors.append(error)
    return require_override(errors, has_override=has_override)


def _find_core_level(state: FederationState, domain: str) -> int:
    """Returns the level of a domain's newest event type that decides which other events are valid."""
    used = (each for each in DECLARED if each.options.HasField("core") and state.digests.has_values(domain, each))
    return max(map(get_aspect_level, used), default=FIRST_LEVEL)


def _find_skew(state: FederationState, transfer: Transfer, next_step: str) -> VersionSkew | None:
    lagging = {}
    for domain in transfer.recipients:
        controller, build = state.authority.records[domain].controller, read_build(state, domain)
        if controller and (build.feature_level if build else FIRST_LEVEL) < transfer.level:
            lagging[controller] = build
    if not lagging:
        return None
    return VersionSkew(
        f"the data of {transfer.domain} requires feature level {transfer.level}, but the move would send it to "
        f"{format_builds(lagging)}",
        domain=transfer.domain,
        required_feature_level=str(transfer.level),
        lagging_controllers=format_builds(lagging),
        next_step=next_step,
    )
