"""`souverix-export` follows a controller's watches and publishes their contents to Kafka.

Invariant: a checkpoint is committed in the same transaction as the last record that it covers, or in a later one. An
audit entry and its position are always committed together. The exporter therefore needs no local state, and handles
every Kafka failure in the same way: it discards what it has buffered, and resumes from the committed checkpoints.

    controller --watch--> feeds --records and checkpoints--> outbox --transactions--> kafka

`exporter` runs this pipeline, and decides which of several instances is active.
"""
