"""Finds the stored records that this controller must act on, but does not fully understand."""

from typing import Final

from federation.events.aspects import COMMAND, COMMAND_CANCEL, DECLARED, DELIVERY, EXISTENCE
from federation.events.features import PLACEHOLDER_ASPECTS, list_event_features
from federation.events.identifiers import Aspect, Lane
from federation.state.table import Aspects

#: Control records, everything that clients declare, and event types that could be either. Reports are only displayed,
#: and an unsupported command says so in its delivery status.
DIRECTIVE_ASPECTS: Final = frozenset[Aspect](
    {aspect for aspect in DECLARED if aspect.lane is Lane.CONTROL or aspect.options.HasField("write")}
    | {aspect for aspect in PLACEHOLDER_ASPECTS if aspect.lane in (Lane.CONTROL, Lane.STATE)}
).difference((COMMAND, COMMAND_CANCEL, DELIVERY))


def list_unknown_features(aspects: Aspects) -> list[str]:
    """Returns the sorted names of the unknown features in a subject's directives. A deleted subject has none."""
    names = {
        feature.name
        for aspect in DIRECTIVE_ASPECTS.intersection(aspects)
        for write in aspects[aspect]
        for feature in list_event_features(write)
        if feature.level is None
    }
    existence = aspects.get(EXISTENCE)
    if names and existence and not any(write.body_as(EXISTENCE).exists for write in existence):
        return []
    return sorted(names)
