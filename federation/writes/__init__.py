"""The write path: proposals, receiving events from peers, authority transfers, moves and log repair."""
