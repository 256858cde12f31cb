"""Keeps a user's pause in effect for later revisions that still contain the paused change.

The *paused change* is the difference between the stopped revision and the stable revision before it. For example, 1.0
is stable and a user pauses 2.0. An edit that adds a configuration key is paused too, because it would deliver 2.0. An
edit to version 2.1 is not. If the paused change has several fields, the pause lasts while any of them is unchanged,
because nobody has said which field was at fault.

A user's abort holds later revisions in the same way, as a pause. Automatic stops do not, because the new revision's
canary detects the failure again.

A user's local stop (see `decisions.py`) holds later revisions in its subtree, with three differences. The paused change
is measured from the revision that the subtree ran before. An abort holds them as an abort. A promotion or a retry
upstream does not end the hold.

Holds are derived when a history is read, and are not copied by the edit. They therefore also cover an edit that was
concurrent with the pause, or that was awaiting approval.
"""

from collections.abc import Mapping
from typing import NamedTuple

from google.protobuf.json_format import MessageToDict

from souverix.field_paths import changed_fields, encode_fields
from souverix.internal.v1.revisions_pb2 import RolloutStop
from souverix.v1.policy_pb2 import PolicySpec


class Hold(NamedTuple):
    """A user's pause or abort, together with the change that it stopped."""

    stop: RolloutStop
    #: The ID of the revision that the user stopped.
    revision: str
    #: The stopped value of each changed field, as returned by `read_fields`. None if the change removed the field.
    change: Mapping[str, str | None]

    def retained_fields(self, fields: Mapping[str, str]) -> list[str]:
        """Returns the paths at which a result of `read_fields` still has the stopped value."""
        return [path for path, value in self.change.items() if fields.get(path) == value]

    def describe(self) -> str:
        """Describes who stopped which revision, and why."""
        stop = self.stop
        action = f"{stop.principal} {'aborted' if stop.abort else 'paused'} revision {self.revision}"
        return f"{action} ({stop.reason})" if stop.reason else action

    def as_pause(self) -> RolloutStop:
        """Returns the stop as it applies to a later revision."""
        pause = RolloutStop()
        pause.CopyFrom(self.stop)
        pause.abort, pause.reason = False, f"{self.describe()}, and this revision retains its change"
        return pause


def is_manual(stop: RolloutStop) -> bool:
    """Returns whether a user made the stop, rather than a controller that applied `onFailure`."""
    return not stop.principal.startswith("controller:")


def read_fields(snapshot: PolicySpec) -> dict[str, str]:
    """Returns a revision's content by field path. The strategy is omitted, because it is not rolled out."""
    document = MessageToDict(snapshot)
    document.pop("strategy", None)
    return encode_fields(document)


def find_change(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str | None]:
    """Returns the `Hold.change` between two results of `read_fields`."""
    return {path: new.get(path) for path in changed_fields(old, new)}
