"""How a member notices that its machine is sick, and keeps that from affecting the cluster."""
