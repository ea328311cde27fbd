"""Test suites of other projects, run against this server and against etcd as a control."""
