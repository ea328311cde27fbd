"""The replica's view of its peers: connection events, reachability, addresses and RTT."""
