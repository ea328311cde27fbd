"""Generated installations, which are checked by their effects."""
