"""Random accidents on a real Kubernetes control plane, which ``snapshot restore`` must undo."""
