"""Fleet management logic. Makes decisions from the replicated state and performs no I/O."""
