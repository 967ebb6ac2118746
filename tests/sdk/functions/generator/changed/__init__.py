"""A run makes each of its calls once, even if its workers die and its code changes.

- `programs` writes the functions, and `changes` changes them.
- `calls` defines what a function can call, and `model` predicts which calls it makes.
- `runs` executes a function, and `trials` compares its calls with the model.
"""
