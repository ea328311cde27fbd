"""Reference models, and generators of the random input that they are compared on."""
