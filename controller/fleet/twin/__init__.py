"""Digital twins: builds the API views of nodes, domains and policies from the replicated state. Performs no I/O."""
