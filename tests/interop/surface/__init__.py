"""A check that some test exercises each call, field and error text that clients can encounter."""
