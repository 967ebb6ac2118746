"""The benchmarks work, and report what they measure."""
