"""Benchmarks with slow links and slow disks: simulated, and with real processes beside etcd."""
