"""Random sequences of what operators do, against the product's decision functions."""
