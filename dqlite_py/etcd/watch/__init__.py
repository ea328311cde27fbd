"""etcd's Watch service: delivers past and new events to many watchers with bounded memory."""
