"""k3s's configuration, health and data. These modules know nothing of an installation's facts or plan."""
