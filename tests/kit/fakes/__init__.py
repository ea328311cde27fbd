"""In-process substitutes for the layers below the code under test."""
