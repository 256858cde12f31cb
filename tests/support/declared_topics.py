"""Fails a test in which a commit listener reads something that it has not declared with `listens_to`.

Such a listener would work only in commits that happen to have one of its declared topics too.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import pytest

from federation.events.identifiers import Aspect, Key
from federation.state.applied import AppliedCommit, Topic, get_declared_topics
from federation.state.listeners import Listeners

_Listener = Callable[[Any], Any]

_TOPIC_BY_ATTRIBUTE = {
    "authority_changed": Topic.AUTHORITY_CHANGES,
    "authority_domains": Topic.AUTHORITY_CHANGES,
    "holds_changed": Topic.HOLD_CHANGES,
    "non_node_keys": Topic.NON_NODE_KEYS,
}


class _CheckedCommit:
    """Stands in for an `AppliedCommit`, and reveals only the topics that a listener has declared."""

    def __init__(self, applied: AppliedCommit, listener: _Listener) -> None:
        self._applied = applied
        self._listener = listener

    def __getattr__(self, name: str) -> Any:
        self._require([_TOPIC_BY_ATTRIBUTE.get(name, name)])
        return getattr(self._applied, name)

    def select_keys(self, *aspects: Aspect) -> list[Key]:
        self._require(aspects)
        return self._applied.select_keys(*aspects)

    def select_resources(self, collections: str | tuple[str, ...], *aspects: Aspect) -> list[Key]:
        self._require([collections] if isinstance(collections, str) else collections)
        return self._applied.select_resources(collections, *aspects)

    def _require(self, topics: Iterable[str]) -> None:
        undeclared = set(topics).difference(get_declared_topics(self._listener) or ())
        assert not undeclared, f"{self._listener.__qualname__} reads {sorted(undeclared)} without declaring it"


def _call_checked(listener: _Listener, applied: AppliedCommit) -> Any:
    return listener(applied if get_declared_topics(listener) is None else _CheckedCommit(applied, listener))


def check_declared_topics(patch: pytest.MonkeyPatch) -> None:
    """Makes every listener that has a declaration raise `AssertionError` if it reads anything else."""
    select = Listeners.select

    def select_checked(listeners: Listeners[Any], applied: AppliedCommit) -> list[_Listener]:
        return [partial(_call_checked, listener) for listener in select(listeners, applied)]

    patch.setattr(Listeners, "select", select_checked)
