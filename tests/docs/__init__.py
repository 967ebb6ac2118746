"""The manual agrees with the code. `tests/sdk/docs` runs its examples."""
