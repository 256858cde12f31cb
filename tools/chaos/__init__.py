"""`make chaos`: injects faults into a federation of real processes, and checks what its clients have seen.

`schedule` derives the faults from a seed. `run` applies them to a `cluster` while the `workload` writes. Everything is
recorded in a `history`, and the `checker` computes the verdict from that history alone.
"""
