"""What an audit entry says: its verb, the name of its resource, and the values that changed."""
