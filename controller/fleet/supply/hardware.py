"""Compares the hardware that a node reports with the registered one.

A value that is not registered is compared with the first one that the node has reported. So a change is also noticed
for a node that joined with a token.
"""

from __future__ import annotations

from typing import Final

from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

#: What a host can tell of itself.
REPORTED_FIELDS: Final = ("serial", "manufacturer", "model")

#: Characters of a value that are kept and compared. Firmware has far fewer, and each later inventory repeats them.
MAX_CHARACTERS: Final = 128

#: Registered in place of a serial number, it says that the host tells none.
NO_SERIAL: Final = "none"


def keep_first_hardware(
    inventory: observation_pb2.Inventory, previous: observation_pb2.Inventory | None
) -> None:
    """Sets `first_hardware` of a node's new inventory, whatever the node has written there."""
    inventory.ClearField("first_hardware")
    for field in REPORTED_FIELDS:
        first = getattr(previous.first_hardware, field) if previous else ""
        if value := first or getattr(inventory.hardware, field):
            setattr(inventory.first_hardware, field, value[:MAX_CHARACTERS])


def hardware_of(
    spec: node_pb2.NodeSpec, inventory: observation_pb2.Inventory
) -> supply_chain_pb2.HardwareIdentity:
    """Returns the registered hardware, completed with the first values that the node reported.

    Those values are ignored if another serial number is registered, because they describe a replaced machine.
    """
    hardware, first = supply_chain_pb2.HardwareIdentity(), inventory.first_hardware
    if spec.hardware.serial in ("", NO_SERIAL, first.serial):
        for field in REPORTED_FIELDS:
            setattr(hardware, field, getattr(first, field))
    hardware.MergeFrom(spec.hardware)
    return hardware


def check_hardware(
    spec: node_pb2.NodeSpec, inventory: observation_pb2.Inventory
) -> supply_chain_pb2.HardwareCheck:
    """Returns the result of the comparison. Only a serial number shows that it is the same machine."""
    check = supply_chain_pb2.HardwareCheck(state=supply_chain_pb2.HARDWARE_STATE_UNKNOWN)
    for field in REPORTED_FIELDS:
        reported = getattr(inventory.hardware, field)[:MAX_CHARACTERS]
        registered = getattr(spec.hardware, field)[:MAX_CHARACTERS]
        expected = registered or getattr(inventory.first_hardware, field)
        if not reported or not expected:
            continue
        if reported != expected:
            check.state = supply_chain_pb2.HARDWARE_STATE_DIFFERENT
            check.differences.add(field=field, expected=expected, reported=reported)
        elif field == "serial" and registered:
            check.state = supply_chain_pb2.HARDWARE_STATE_AS_REGISTERED
        elif field == "serial":
            check.state = supply_chain_pb2.HARDWARE_STATE_UNCHANGED
    return check


def has_serial_vanished(spec: node_pb2.NodeSpec, inventory: observation_pb2.Inventory) -> bool:
    """Tells whether a node no longer reports a serial number, and nobody has accepted that."""
    is_expected = bool(inventory.first_hardware.serial) and spec.hardware.serial != NO_SERIAL
    return is_expected and not inventory.hardware.serial
