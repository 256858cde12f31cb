"""The base class for enums whose values are read from replicated records."""

import enum
from typing import Self


class OpenEnum(enum.IntEnum):
    """An enum that, like a protobuf enum, accepts the values of later releases. Such a value equals no member."""

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        if not isinstance(value, int):
            return None
        unknown = int.__new__(cls, value)
        unknown._name_, unknown._value_ = f"UNKNOWN_{value}", value
        return unknown
