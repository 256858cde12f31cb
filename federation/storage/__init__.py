"""What a log keeps: checkpoints and retention."""
