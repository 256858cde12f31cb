"""Lets the controller recognize a retry whose timestamps are computed from the current time."""

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

#: The fingerprint for RPCs made by the current thread or task, or an empty string.
TIME_FINGERPRINT = ContextVar("time_fingerprint", default="")


@contextmanager
def time_fingerprint(inputs: Mapping[str, str]) -> Iterator[None]:
    """Makes the controller compare `inputs`, such as {"expire_time": "2h"}, instead of the timestamps of a retry.

    `inputs` must determine every timestamp in the block's writes. If it is empty, the timestamps are compared.
    """
    token = TIME_FINGERPRINT.set(hashlib.sha256(ascii(sorted(inputs.items())).encode()).hexdigest() if inputs else "")
    try:
        yield
    finally:
        TIME_FINGERPRINT.reset(token)
