"""The write path: routing to the leader, queueing, admission, execution and proposal."""
