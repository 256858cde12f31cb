"""Tests the range, storage format and names derived from a column declaration."""

import numpy as np
import pytest

from controller.readmodel.column_types import ColumnSpec
from controller.readmodel.columns import NodeColumns
from controller.readmodel.fields import BY_NAME, FIELDS
from controller.readmodel.node_summary import COLUMNS, NodeSummary
from souverix.cli.output.reported_columns import reported_columns

INTEGERS = [c for c in COLUMNS if c.number and np.issubdtype(c.number.dtype, np.integer)]


@pytest.mark.parametrize("column", INTEGERS, ids=lambda column: column.name)
def test_out_of_range_number_is_clamped_and_enum_becomes_unspecified(column: ColumnSpec) -> None:
    assert column.number is not None
    limits, columns = np.iinfo(column.number.dtype), NodeColumns()
    for value, clamped in ((2**70, limits.max), (-(2**70), limits.min)):
        columns.put("n1", NodeSummary("d")._replace(**{column.name: value}))
        assert columns.column(column.name)[0] == (0 if column.number.is_enum else clamped)


def test_no_two_fields_share_a_name() -> None:
    assert len(BY_NAME) == sum(1 + len(field.names) for field in FIELDS)


def test_a_reported_column_of_the_table_has_the_same_name_in_filters() -> None:
    for heading, path in reported_columns().items():
        assert BY_NAME[heading.lower().replace(" ", "_")].path == path
