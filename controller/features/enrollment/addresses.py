"""The addresses that newcomers are given."""

from __future__ import annotations

from controller.replica.replica import Replica


def addresses_of(replica: Replica) -> tuple[list[str], list[str]]:
    """Returns where others reach this controller, and its enrollment listeners. A list is empty if that is unknown."""
    listen = replica.config.listen
    main, enrollment = map(listen.advertised, (listen.address, listen.enrollment_address))
    return [main] if main else [], [enrollment] if enrollment else []
