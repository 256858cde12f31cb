"""TPM 2.0: keys that cannot be copied, and proofs about them. See docs/security/hardware.md.

Only `connection`, `device` and `keys` need a TPM. Controllers use the other modules, which do no I/O.
"Part 1" to "Part 3" are those of the TCG's TPM 2.0 Library specification.
"""
