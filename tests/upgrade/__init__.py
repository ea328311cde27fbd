"""The released versions beside this one: their members, files and drivers."""
