"""Splits node rows into groups of equal values, so that a caller works once per group instead of once per node."""

from collections.abc import Iterator
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from controller.readmodel.columns import Column

Rows = npt.NDArray[np.int64]


def split_rows(rows: Rows, *keys: Column) -> Iterator[Rows]:
    """Yields the groups of `rows` that agree in all `keys`, which have one value per row. Rows keep their order."""
    if not len(rows):
        return
    order = np.lexsort(keys)
    ends_group = np.zeros(len(rows) - 1, np.bool_)
    for key in keys:
        sorted_key = key[order]
        ends_group |= sorted_key[:-1] != sorted_key[1:]
    for start, end in pairwise([0, *(np.flatnonzero(ends_group) + 1).tolist(), len(rows)]):
        yield rows[order[start:end]]
