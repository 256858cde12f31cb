"""What an event is: identifiers, clocks, the codec, hash chains and the merge rule."""
