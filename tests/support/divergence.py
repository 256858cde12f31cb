"""Plants bugs in one controller, so that it derives a different state from the same events as its peers."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from federation.events.aspects import POLICY
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.events.merge import Precedence, Siblings, Weight, merge
from federation.state.state import FederationState


@contextmanager
def merge_bug(controller: str) -> Iterator[None]:
    """Makes a controller treat every update of a policy as already superseded."""
    apply = FederationState.apply

    def keep_old_policy(siblings: Siblings, write: Write) -> Siblings:
        return siblings if write.aspect == POLICY else merge(siblings, write)

    def apply_with_bug(state: FederationState, *arguments: Any) -> Any:
        function = keep_old_policy if state.controller == controller else merge
        with patch("federation.state.state.merge", function), patch("federation.state.fast_path.merge", function):
            return apply(state, *arguments)

    with patch.object(FederationState, "apply", apply_with_bug):
        yield


@contextmanager
def ranking_bug(controller: str) -> Iterator[None]:
    """Makes a controller rank concurrent values of a policy in reverse."""
    rank = FederationState.rank

    def rank_with_bug(state: FederationState, key: Key, write: Write) -> Precedence:
        term, weight, hlc = precedence = rank(state, key, write)
        if state.controller != controller or key.aspect != POLICY:
            return precedence
        return Precedence(tuple(-part for part in term), Weight(max(Weight) + 1 - weight), -hlc)

    with patch.object(FederationState, "rank", rank_with_bug):
        yield
