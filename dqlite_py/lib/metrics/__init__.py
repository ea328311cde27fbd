"""The Prometheus metrics that the server exports."""
