"""What every call passes: listeners, checks of requests, paging, watches and writes."""
