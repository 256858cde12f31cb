"""Decides whether a write may carry stamps, with which it merges by field.

Release 0.1.0 ignores stamps, and would pick one whole value where other controllers merge. A write is therefore stamped
only if all its recipients merge by field. One unstamped sibling makes every controller pick a whole value.
"""

from collections.abc import Callable
from functools import cache
from typing import Final

from controller.fleet.skew_admission import find_lagging_controllers
from federation.state.state import FederationState
from souverix.v1.build_pb2 import Build

#: The feature level from which controllers merge by field.
FIELD_MERGE_LEVEL: Final = 2


def build_stamping_check(state: FederationState, own_build: Build | None) -> Callable[[str], bool]:
    """Returns `may_stamp` for one proposal."""
    return cache(lambda domain: not find_lagging_controllers(state, domain, FIELD_MERGE_LEVEL, own_build))
