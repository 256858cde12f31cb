"""A view of the replicated state with hypothetical values, for previews."""

from controller.fleet.state_view import StateView, committed_state
from federation.events.codec import Write
from federation.events.identifiers import Key, Origin
from federation.events.merge import Siblings
from federation.state.state import FederationState
from souverix.internal.v1.event_pb2 import Event

#: Hypothetical values are newer than every real event.
_LATEST_HLC = 2**64 - 1


class AssumedState:
    """A `StateView` that overlays hypothetical values on the committed state."""

    def __init__(self, state: FederationState) -> None:
        self.state = state
        self.writes: dict[Key, Write] = {}

    def assume[B](self, key: Key[B], value: B) -> None:
        """Replaces all values of a key in this view."""
        event = Event()
        getattr(event, key.aspect).CopyFrom(value)
        self.writes[key] = Write(
            origin=Origin("", ""),
            sequence=0,
            hlc=_LATEST_HLC,
            subject=key.subject,
            aspect=key.aspect,
            context=(),
            term=(),
            request_id="",
            principal="",
            unconfirmed=False,
            resolves=(),
            raw=event.SerializeToString(),
        )

    def siblings[B](self, key: Key[B]) -> Siblings[B]:
        """See `StateView.siblings`."""
        return (self.writes[key],) if key in self.writes else self.state.siblings(key)

    def winner[B](self, key: Key[B]) -> Write[B] | None:
        """See `StateView.winner`."""
        return self.writes[key] if key in self.writes else self.state.winner(key)


def list_subjects(state_view: StateView, domain: str, collection: str) -> list[str]:
    """Returns the sorted subjects of a domain's collection that are committed, or that the view assumes."""
    subjects = set(committed_state(state_view).iter_subjects(domain, collection))
    if isinstance(state_view, AssumedState):
        subjects.update(
            key.subject
            for key in state_view.writes
            if key.domain == domain and key.subject.startswith(f"{collection}/")
        )
    return sorted(subjects)
