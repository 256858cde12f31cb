"""TPM 2.0 support: non-exportable keys and attestation. See docs/security/hardware.md.

Only `connection`, `device` and `keys` need a TPM. Controllers use the other modules, which perform no I/O. "Part 1" to
"Part 3" refer to the TCG TPM 2.0 Library specification.
"""
