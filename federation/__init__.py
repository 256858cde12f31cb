"""The replication core: the state and the rules by which controllers converge.

A controller builds its state by replaying its event log:

    Commit -> FederationState.apply -> AppliedCommit

A local write goes through a `Proposal`, which stages events in the controller's own streams, signs them and serializes
them as one commit. Events received from peers go through the same proposal, so local and replicated events share one
log and one order. `SyncSession` compares the stream positions of two controllers and exchanges the missing events.

This package does no I/O, reads no clock and generates no random numbers. The *driver* (the controller process or the
simulation) supplies those inputs and carries out the results.

Terms used throughout the package:

- A *subject* is a resource, such as "nodes/edge-7". An *aspect* is a part of a subject that is written as a unit, such
  as its desired state. A *key* is one aspect of one subject in one domain.
- An *origin* is a writer: a controller and the *incarnation* of its log. A restore starts a new incarnation.
- A *stream* is the hash-chained sequence of events from one origin, in one domain and *lane* (control, state, telemetry
  or audit).
- A *batch* consists of consecutive events from one stream. Its writer's *signature* covers the hash
  chain.
- A *commit* is one entry in a controller's log, identified by its *offset*. It can contain batches from many streams.
"""
