"""What a worker tells the cluster: that it lives, its functions, and their limits."""
