"""What an agent reads of its host, and how it erases it."""
