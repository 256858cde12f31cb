"""Commands for domains, controllers and event logs."""
