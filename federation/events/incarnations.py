"""Incarnations, which distinguish the histories of one controller's log.

An incarnation consists of a *key generation*, which the parent grants with a signing key, and a *restore number*, which
the controller chooses when its log has been restored or repaired. For example, in ascending order:

    1                                   a new controller
    1-68c61714001f3a9c                  after a restore
    1.revoked                           revoked, and waiting for a key; no stream has this incarnation
    68d2f0c1b3e07754                    in the generation of its new key
    68d2f0c1b3e07754-68e90a4c52d1c8e0   after another restore

Invariant: no number is chosen twice, even by a controller that has forgotten its earlier choices. Both numbers have 64
bits, which consist of the time in milliseconds and random bits. A wrong clock affects only their order, and a
controller that is shown a higher incarnation of its own moves above it.

An incarnation is the same string in memory, on the wire and in names, and is ordered as a string. Hot paths therefore
never convert it, and neither SQLite nor JavaScript can round it. The empty string means "none", and sorts first.
"""

import hashlib
import re

from federation.errors import WrongState

#: The incarnation of a controller that has been neither restored nor revoked.
FIRST_INCARNATION = "1"

#: Matches a stream's incarnation. Trailing zeros may be omitted from a number, which does not affect the order.
INCARNATION_PATTERN = re.compile(r"[1-9a-f][0-9a-f]{0,15}(?:-[0-9a-f]{1,16})?")

_DIGITS = 16
_LAST_NUMBER = "f" * _DIGITS

#: The highest incarnation that a stream can have.
LAST_INCARNATION = f"{_LAST_NUMBER}-{_LAST_NUMBER}"

_RANDOM_BITS = 22

#: A later clock (the year 2100) is ignored, so that it cannot use up the numbers.
_MAX_TIME_MS = 15 << 38

#: How far a forgotten number can be ahead if it was not taken from a clock. This covers at least 256 restores.
_MAX_LEAD = 1 << 40


def is_valid_incarnation(text: str) -> bool:
    """Returns whether a stream can have the incarnation `text`."""
    return INCARNATION_PATTERN.fullmatch(text) is not None


def is_valid_generation(text: str) -> bool:
    """Returns whether `text` is a key generation."""
    return is_valid_incarnation(text) and not is_restored(text)


def get_generation(incarnation: str) -> str:
    """Returns an incarnation's key generation, which is also the first incarnation of that generation."""
    return incarnation.partition("-")[0]


def get_restore_number(incarnation: str) -> str:
    """Returns an incarnation's restore number, or "" if it has none."""
    return incarnation.partition("-")[2]


def get_restore_time_ms(incarnation: str) -> int:
    """Returns the time in an incarnation's restore number, in milliseconds since the epoch, or 0 if it has none."""
    return _parse(incarnation)[1] >> _RANDOM_BITS


def get_start_time_ms(incarnation: str) -> int:
    """Returns the time of the later of an incarnation's key grant and restore, in milliseconds since the epoch."""
    return max(_parse(incarnation)) >> _RANDOM_BITS


def is_restored(incarnation: str) -> bool:
    """Returns whether an incarnation was started by a restore or a repair, rather than by a key grant."""
    return "-" in incarnation


def get_generation_end(incarnation: str) -> str:
    """Returns the highest possible incarnation of the same key generation."""
    return f"{get_generation(incarnation)}-{_LAST_NUMBER}"


def get_preceding_incarnation(generation: str) -> str:
    """Returns the highest possible incarnation before a key generation other than the first."""
    return get_generation_end(f"{_parse(generation)[0] - 1:0{_DIGITS}x}")


def get_waiting_incarnation(revoked_incarnation: str) -> str:
    """Returns the placeholder for a revoked controller, which sorts between the revoked generation and the next."""
    return f"{get_generation(revoked_incarnation)}.revoked"


def without_placeholder(incarnation: str) -> str:
    """Undoes `get_waiting_incarnation`. The placeholder must not outlive its revocation, which can become void."""
    return incarnation.replace(".revoked", "")


def move_to_generation(incarnation: str, generation: str) -> str:
    """Returns the incarnation in `generation` that has the same restore number, if any."""
    return generation + incarnation.removeprefix(get_generation(incarnation))


def is_reachable(incarnation: str, current: str) -> bool:
    """Returns whether a controller that is now in `current` could have reached `incarnation` before a rollback.

    Moving above an arbitrary incarnation would let a compromised parent use up the numbers, which revoking that parent
    could not undo.
    """
    return all(
        number <= max(own_number, _MAX_TIME_MS << _RANDOM_BITS) + _MAX_LEAD
        for number, own_number in zip(_parse(incarnation), _parse(current), strict=True)
    )


def _parse(incarnation: str) -> list[int]:
    generation, _, restore_number = without_placeholder(incarnation).partition("-")
    return [int(number.ljust(_DIGITS, "0"), 16) for number in (generation, restore_number)]


def choose_restored_incarnation(previous: str, wall_ms: int, entropy: bytes) -> str:
    """Returns an unused incarnation that is higher than `previous` and has the same key generation.

    The random bits are a hash of all arguments. Raises `WrongState` if there is no higher restore number.
    """
    generation, _, number = previous.partition("-")
    return f"{generation}-{_choose_number(number, wall_ms, entropy)}"


def choose_generation(previous: str, wall_ms: int, entropy: bytes) -> str:
    """Returns an unused key generation that is higher than the incarnation `previous`.

    The random bits are a hash of all arguments. Raises `WrongState` if there is no higher generation.
    """
    return _choose_number(get_generation(previous), wall_ms, entropy)


def _choose_number(previous: str, wall_ms: int, entropy: bytes) -> str:
    digest = hashlib.sha256(f"{previous}/{wall_ms}/".encode() + entropy).digest()
    random_bits = int.from_bytes(digest[:4], "big")
    floor = int(previous.ljust(_DIGITS, "0"), 16)
    if floor >> _RANDOM_BITS < wall_ms < _MAX_TIME_MS:
        number = wall_ms << _RANDOM_BITS | random_bits % (1 << _RANDOM_BITS)
    else:
        # The time does not help to make the number unique, so all 32 random bits are used.
        number = floor + 1 + random_bits
    if number > int(_LAST_NUMBER, 16):
        raise WrongState(f"cannot start a new incarnation: no number is left after {previous}")
    return f"{number:0{_DIGITS}x}"
