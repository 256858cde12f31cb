"""Keeps two numbers for each minute or hour of the last 30 days, in a file for each thing that was measured.

Each file is a ring buffer indexed by time: a point overwrites the one from 30 days before. A slot that still holds an
older point marks a gap in the measurements.

All functions block on disk I/O, and raise `OSError` unless stated.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

import numpy as np

from controller.eventlog.disk import disk_unwritable_reason

KEPT_DAYS: Final = 30

#: Share of the times with usual values. Of 30 days, seven hours are not usual.
USUAL_PERCENT: Final = 99

#: The time is the number of the minute or hour since the epoch.
_POINT: Final = np.dtype([("time", "<u4"), ("first", "<u4"), ("second_plus_1", "<u4")])

#: Larger values are stored as this one.
_MAX_VALUE: Final = 2**32 - 1

Point = TypeVar("Point", bound=tuple[int, int, int | None])


class PointHistory(Generic[Point]):
    """The files in one directory. Each is named by the id of what was measured.

    A point is a time and two numbers; the second is None if it is unknown. `make_point` builds a point from these
    three.
    """

    def __init__(
        self,
        directory: Path,
        make_point: Callable[[int, int, int | None], Point],
        points_per_day: int,
    ) -> None:
        self._directory = directory
        self._make_point = make_point
        self._points_per_day = points_per_day
        self._capacity = KEPT_DAYS * points_per_day

    def add(self, measured: Mapping[str, Point]) -> None:
        """Adds measurements. Of several at one time, the largest values are kept."""
        self._directory.mkdir(parents=True, exist_ok=True)
        for name, (time, first, second) in measured.items():
            plus_1 = 0 if second is None else second + 1
            point = (time, min(first, _MAX_VALUE), min(plus_1, _MAX_VALUE))
            offset = time % self._capacity * _POINT.itemsize
            file = os.open(self._directory / name, os.O_RDWR | os.O_CREAT, 0o644)
            try:
                stored = np.frombuffer(os.pread(file, _POINT.itemsize, offset), _POINT)
                if len(stored) and stored[0]["time"] == time:
                    point = tuple(map(max, point, stored[0].item()))
                os.pwrite(file, np.array(point, _POINT).tobytes(), offset)
            finally:
                os.close(file)

    def add_if_possible(self, measured: Mapping[str, Point]) -> str:
        """Like `add`, but returns the error message instead of raising; empty on success."""
        try:
            problem = disk_unwritable_reason(self._directory.parent)
            if not problem:
                self.add(measured)
        except OSError as error:
            return str(error)
        return problem

    def read(self, name: str, first_time: int, end_time: int, interval: int) -> list[Point]:
        """Returns the largest values of each interval, in order. Intervals without a measurement are left out."""
        points = self._load(name, first_time, end_time)
        if not len(points):
            return []
        points = points[np.argsort(points["time"])]
        begins, starts = np.unique(points["time"] // interval * interval, return_index=True)
        largest = (
            np.maximum.reduceat(points[field], starts) for field in ("first", "second_plus_1")
        )
        return [
            self._make_point(begin, first, plus_1 - 1 if plus_1 else None)
            for begin, first, plus_1 in zip(
                begins.tolist(), *(column.tolist() for column in largest), strict=True
            )
        ]

    def usual(self, name: str, now: int) -> Point | None:
        """Returns the 99th percentile of the values, or None if less than a day was measured.

        The last 24 hours do not count, so that a new problem stays unusual.
        """
        points = self._load(name, now - self._capacity, now - self._points_per_day)
        if len(points) < self._points_per_day:
            return None
        first, plus_1 = (
            int(np.percentile(points[field], USUAL_PERCENT, method="lower"))
            for field in ("first", "second_plus_1")
        )
        return self._make_point(int(points["time"].min()), first, plus_1 - 1 if plus_1 else None)

    def remove_old(self, now_s: float) -> None:
        """Removes the files of what was not measured for 30 days."""
        for path in self._files():
            if path.stat().st_mtime < now_s - KEPT_DAYS * 86_400:
                path.unlink()

    def _files(self) -> list[Path]:
        return [*self._directory.iterdir()] if self._directory.exists() else []

    def _load(self, name: str, first_time: int, end_time: int) -> np.ndarray[Any, Any]:
        try:
            points = np.fromfile(self._directory / name, _POINT)
        except FileNotFoundError:
            return np.empty(0, _POINT)
        return points[(points["time"] >= first_time) & (points["time"] < end_time)]
