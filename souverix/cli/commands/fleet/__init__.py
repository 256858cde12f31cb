"""Commands about nodes and what they run."""
