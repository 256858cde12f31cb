"""Event names, by which the API refers to an event. A name is the same on every controller."""

import re

from federation.errors import InvalidField
from federation.events.identifiers import Lane, Origin, StreamId
from federation.events.incarnations import INCARNATION_PATTERN

_LANE_NAMES = "|".join(lane.name.lower() for lane in Lane)
_ID, _NUMBER = "[^/]{1,128}", "[1-9][0-9]{0,19}"
_EVENT_NAME = re.compile(f"events/({_ID})/({_ID})/({INCARNATION_PATTERN.pattern})/({_LANE_NAMES})/({_NUMBER})")


def format_event_name(stream: StreamId, sequence: int) -> str:
    """Returns an event's name, such as "events/zone-a1/zone-a1-control/1/state/71"."""
    domain, (controller, incarnation), lane = stream
    return f"events/{domain}/{controller}/{incarnation}/{lane.name.lower()}/{sequence}"


def parse_event_name(name: str) -> tuple[StreamId, int]:
    """Returns the stream and sequence number in an event's name. Raises `InvalidField` if the name is malformed."""
    match = _EVENT_NAME.fullmatch(name)
    if match is None:
        raise InvalidField("name", "must have the form events/DOMAIN/CONTROLLER/INCARNATION/LANE/SEQUENCE")
    domain, controller, incarnation, lane, sequence = match.groups()
    return StreamId(domain, Origin(controller, incarnation), Lane[lane.upper()]), int(sequence)
