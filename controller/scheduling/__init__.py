"""Scheduling primitives: work queues, deadline queues, token buckets, clocks and event loop throttling."""
