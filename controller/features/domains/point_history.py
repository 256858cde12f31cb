"""Stores 30-day time series on disk, with one file per series and two values per minute or hour.

Each file is a ring buffer indexed by time, so a new point overwrites the point from 30 days earlier. A slot that still
contains an older point marks a gap in the measurements.

All methods block on disk I/O, and raise `OSError` unless stated otherwise.
"""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np

from controller.eventlog.disk import disk_unwritable_reason

RETENTION_DAYS: Final = 30

#: The percentile used as the baseline. Values exceed it for about seven hours in 30 days.
BASELINE_PERCENTILE: Final = 99

#: The on-disk format of a point. `time` is in minutes or hours since the epoch.
_POINT_DTYPE: Final = np.dtype([("time", "<u4"), ("first", "<u4"), ("second_plus_1", "<u4")])

#: Larger values are clamped to this limit.
_MAX_VALUE: Final = 2**32 - 1


class PointHistory[Point: tuple[int, int, int | None]]:
    """A directory of time series files, each named by the ID of the measured object.

    A point consists of a time and two values, the second of which is None if unknown. `make_point` builds a point from
    these three fields.
    """

    def __init__(
        self, directory: Path, make_point: Callable[[int, int, int | None], Point], points_per_day: int
    ) -> None:
        self._directory = directory
        self._make_point = make_point
        self._points_per_day = points_per_day
        self._capacity = RETENTION_DAYS * points_per_day
        #: The points of the last successful `add`. Storing them again would not change the files.
        self._last_added: Mapping[str, Point] = {}

    def add(self, measured: Mapping[str, Point]) -> None:
        """Stores one point per series. If a point already exists for that time, keeps the maximum of each value."""
        self._directory.mkdir(parents=True, exist_ok=True)
        for name, (time, first_value, second_value) in measured.items() - self._last_added.items():
            second_plus_1 = 0 if second_value is None else second_value + 1
            point: tuple[int, ...] = (time, min(first_value, _MAX_VALUE), min(second_plus_1, _MAX_VALUE))
            offset = time % self._capacity * _POINT_DTYPE.itemsize
            file = os.open(self._directory / name, os.O_RDWR | os.O_CREAT, 0o644)
            try:
                stored_point = np.frombuffer(os.pread(file, _POINT_DTYPE.itemsize, offset), _POINT_DTYPE)
                if len(stored_point) and stored_point[0]["time"] == time:
                    point = tuple(map(max, point, stored_point[0].item(), strict=True))
                os.pwrite(file, np.array(point, _POINT_DTYPE).tobytes(), offset)
            finally:
                os.close(file)
        self._last_added = dict(measured)

    def try_add(self, measurements: Mapping[str, Point]) -> str:
        """Like `add`, but returns an error message instead of raising. Returns an empty string on success."""
        try:
            problem = disk_unwritable_reason(self._directory.parent)
            if not problem:
                self.add(measurements)
        except OSError as error:
            return str(error)
        return problem

    def read(self, name: str, first_time: int, end_time: int, interval: int) -> list[Point]:
        """Returns the maximum values of each interval in time order, omitting intervals without measurements.

        Args:
            name: The series to read.
            first_time: The inclusive start, in the series' time unit (minutes or hours) since the epoch.
            end_time: The exclusive end, in the same unit.
            interval: The length of each interval, in the same unit.
        """
        points = self._load(name, first_time, end_time)
        if not len(points):
            return []
        points = points[np.argsort(points["time"])]
        start_times, start_indexes = np.unique(points["time"] // interval * interval, return_index=True)
        maxima = (np.maximum.reduceat(points[field], start_indexes) for field in ("first", "second_plus_1"))
        return [
            self._make_point(start_time, first_value, second_plus_1 - 1 if second_plus_1 else None)
            for start_time, first_value, second_plus_1 in zip(
                start_times.tolist(), *(column.tolist() for column in maxima), strict=True
            )
        ]

    def compute_baseline(self, name: str, now: int) -> Point | None:
        """Returns the 99th percentile of the values, or None if there is less than a day of measurements.

        The last 24 hours are excluded so that a new problem does not raise the baseline.
        """
        points = self._load(name, now - self._capacity, now - self._points_per_day)
        if len(points) < self._points_per_day:
            return None
        first_value, second_plus_1 = (
            int(np.percentile(points[field], BASELINE_PERCENTILE, method="lower"))
            for field in ("first", "second_plus_1")
        )
        return self._make_point(int(points["time"].min()), first_value, second_plus_1 - 1 if second_plus_1 else None)

    def remove_expired(self, now_s: float) -> None:
        """Removes the series that have not been updated for 30 days."""
        for path in self._list_files():
            if path.stat().st_mtime < now_s - RETENTION_DAYS * 86_400:
                path.unlink()

    def _list_files(self) -> list[Path]:
        return [*self._directory.iterdir()] if self._directory.exists() else []

    def _load(self, name: str, first_time: int, end_time: int) -> np.ndarray[Any, Any]:
        try:
            points = np.fromfile(self._directory / name, _POINT_DTYPE)
        except FileNotFoundError:
            return np.empty(0, _POINT_DTYPE)
        return points[(points["time"] >= first_time) & (points["time"] < end_time)]
