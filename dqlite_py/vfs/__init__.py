"""An in-memory SQLite write-ahead log whose commits can be captured, injected and rolled back."""
