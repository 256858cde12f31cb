"""The fields that nodes can be filtered and ordered by. `NodeSummary` declares most of them.

A field is named by its path in `souverix.v1.Node`, or by a short name. The short name of a per-component field can be
followed by a component name, as in "version.sip".
"""

from dataclasses import replace
from typing import Final

from controller.fleet.trust_score import NO_SCORE
from controller.fleet.twin.last_known import REPORTED_STATUSES
from controller.readmodel.column_types import Field, FieldType
from controller.readmodel.node_summary import BACKLOG, COLUMNS
from controller.readmodel.snapshot import CURRENT_PREFIX, NO_COMPLIANCE_SCORE, NOT_COUNTED

#: The reasons in `Node.waits`. The read model cannot store them, so the caller fills in `Snapshot.wait_reasons`.
WAITING: Final = Field("waits.reason", "waiting", compared_as=FieldType.ENUM_SET, column="wait_reasons")

#: Fields that are not in `NodeSummary`: the node ID and the values that `Snapshot` computes.
_COMPUTED: Final = (
    Field("trust.trust_score", "trust", column="trust", empty=NO_SCORE),
    Field("id", compared_as=FieldType.ID, column="id"),
    Field("connectivity.last_known.mode", "last_known_mode", column="last_known_mode"),
    Field("connectivity.unreachable_since_time", "unreachable_since_time", column="unreachable_since_ms"),
    Field("last_known_time", column="last_known_ms"),
    Field("drift.last_sync_time", "report_time", column="synced_ms"),
    Field("drift.stale_by", "stale_by", column="stale_ms"),
    Field("drift.compliance.score", "compliance_score", column="compliance_score", empty=NO_COMPLIANCE_SCORE),
    Field("connectivity.sync_debt.behind", "sync_debt", column="behind_ms"),
    Field("pending_updates", compared_as=FieldType.NUMBER, column="pending_updates"),
    Field(f"{BACKLOG}.pending_rollouts", "pending_rollouts", column="pending_rollouts", empty=NOT_COUNTED),
    Field("unknown", compared_as=FieldType.FLAG, column="unknown"),
    Field("urgency", compared_as=FieldType.NUMBER, column="urgency"),
    Field("search", compared_as=FieldType.SEARCH),
    WAITING,
)

_STORED: Final = tuple(
    replace(field, column=CURRENT_PREFIX + column.name) if column.name in REPORTED_STATUSES else field
    for column in COLUMNS
    for field in column.fields
)

FIELDS: Final = (*_COMPUTED, *_STORED)

#: Fields by path and by short name.
BY_NAME: Final = {name: field for field in FIELDS for name in (field.path, *field.names)}

#: The names shown in error messages: the short name if there is one.
FIELD_NAMES: Final = ", ".join(sorted(field.names[0] if field.names else field.path for field in FIELDS))


def resolve_field(path: tuple[str, ...]) -> tuple[Field, str] | None:
    """Resolves a path to a field and, for labels, the label key. Returns None if there is no such field."""
    name = ".".join(path)
    declared_field = BY_NAME.get(name)
    if declared_field is not None:
        return declared_field, ""
    root_field = BY_NAME.get(path[0])
    if root_field is not None and root_field.per_component and root_field.type is not FieldType.TAGS:
        return replace(root_field, component=".".join(path[1:])), ""
    for size in (1, 2):
        declared_field = BY_NAME.get(".".join(path[:size]))
        if declared_field is not None and declared_field.type is FieldType.LABELS and len(path) > size:
            return declared_field, ".".join(path[size:])
    return None
