"""Who a peer is, and how it proves that it knows the swarm's secret."""
