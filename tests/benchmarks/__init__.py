"""The benchmarks work, and the hot path stays short. CI runs only the quick tests here."""
