"""Commands that access a node's logs and local ports through a tunnel."""
