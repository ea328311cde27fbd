"""etcd's data model and services, as a state machine on the primary database."""
