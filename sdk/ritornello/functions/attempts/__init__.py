"""What a worker does with a run before and after it executes the function."""
