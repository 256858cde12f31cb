"""The replica lifecycle and write path: leader election, log replay, group commit and durability tracking."""
