"""Compares a node's reported hardware with its registered hardware.

A field with no registered value is compared with the first value that the node reported, so changes are also detected
on nodes that joined with a token.
"""

from typing import Final

from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

#: The hardware fields that a host can report.
REPORTED_FIELDS: Final = ("serial", "manufacturer", "model")

#: Values are truncated to this length, because every later inventory repeats them. Real firmware values are much
#: shorter.
MAX_CHARACTERS: Final = 128

#: The serial number to register for a host that does not report one.
NO_SERIAL: Final = "none"


def preserve_first_hardware(
    inventory: observation_pb2.Inventory, previous_inventory: observation_pb2.Inventory | None
) -> None:
    """Sets `first_hardware` in a new inventory to the first values ever reported, discarding any
    node-supplied value.
    """
    inventory.ClearField("first_hardware")
    for field in REPORTED_FIELDS:
        first = getattr(previous_inventory.first_hardware, field) if previous_inventory else ""
        if value := first or getattr(inventory.hardware, field):
            setattr(inventory.first_hardware, field, value[:MAX_CHARACTERS])


def get_effective_hardware(
    spec: node_pb2.NodeSpec, inventory: observation_pb2.Inventory
) -> supply_chain_pb2.HardwareIdentity:
    """Returns the registered hardware, with missing fields taken from the node's first report.

    The first report is ignored if a different serial number is registered, because it describes a replaced machine.
    """
    hardware, first = supply_chain_pb2.HardwareIdentity(), inventory.first_hardware
    if spec.hardware.serial in ("", NO_SERIAL, first.serial):
        for field in REPORTED_FIELDS:
            setattr(hardware, field, getattr(first, field))
    hardware.MergeFrom(spec.hardware)
    return hardware


def check_hardware(spec: node_pb2.NodeSpec, inventory: observation_pb2.Inventory) -> supply_chain_pb2.HardwareCheck:
    """Compares reported and expected hardware. Only a matching serial number confirms that the machine is the same."""
    check = supply_chain_pb2.HardwareCheck(state=supply_chain_pb2.HARDWARE_STATE_UNKNOWN)
    for field in REPORTED_FIELDS:
        reported_value = getattr(inventory.hardware, field)[:MAX_CHARACTERS]
        registered_value = getattr(spec.hardware, field)[:MAX_CHARACTERS]
        expected_value = registered_value or getattr(inventory.first_hardware, field)
        if not reported_value or not expected_value:
            continue
        if reported_value != expected_value:
            check.state = supply_chain_pb2.HARDWARE_STATE_DIFFERENT
            check.differences.add(field=field, expected=expected_value, reported=reported_value)
        elif field == "serial" and registered_value:
            check.state = supply_chain_pb2.HARDWARE_STATE_AS_REGISTERED
        elif field == "serial":
            check.state = supply_chain_pb2.HARDWARE_STATE_UNCHANGED
    return check


def has_serial_vanished(spec: node_pb2.NodeSpec, inventory: observation_pb2.Inventory) -> bool:
    """Returns whether a node has stopped reporting its serial number without an operator acknowledging the change."""
    is_expected = bool(inventory.first_hardware.serial) and spec.hardware.serial != NO_SERIAL
    return is_expected and not inventory.hardware.serial
