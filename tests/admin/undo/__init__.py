"""Tests of the restore of keys into a running cluster."""
