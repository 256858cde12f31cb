"""Finds the components that are held because concurrent edits have merged into an invalid value.

For example, one side removes a component's version from a node's override, and the other side removes its
configuration. Nobody has declared the result, so the node keeps what it runs until a user resolves the conflict.
"""

from typing import Final

from controller.fleet.state_view import StateView, committed_state
from federation.events.identifiers import Key
from federation.fields.join import merge_fields

#: The fields of a policy that never reach a node.
_DESCRIPTIVE_FIELDS: Final = (("labels",), ("display_name",))


def find_invalid_components(state_view: StateView, key: Key, source: str) -> dict[str, str]:
    """Returns the components that an invalid merge of a policy or override affects, with the reason for their hold.

    `source` names the policy or override in the reason.
    """
    merge = merge_fields(key, state_view.siblings(key), committed_state(state_view).rank)
    if merge is None or merge.violation is None or merge.violation.path in _DESCRIPTIVE_FIELDS:
        return {}
    components = [write.body().components for write in (merge.value, *merge.sides)]
    names = set().union(*components)
    match merge.violation.path:
        case ("components", name, *_):
            names = {name}
        case ("components",):
            names = {name for name in names if any(side.get(name) != components[0].get(name) for side in components)}
    reason = (
        f"concurrent edits have made {source} invalid ({merge.violation.message}); resolve the conflict that "
        "`souverixctl get conflicts` lists"
    )
    return dict.fromkeys(sorted(names), reason)
