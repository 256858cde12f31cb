"""Commands about domains, controllers and their logs."""
