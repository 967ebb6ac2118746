"""The rules of `EventScheduler` as transcripts: events go in, and decisions come out.

A line that begins with `>` is a method of `script.Script`. The lines after it, up to the next empty
one, are its output. Everything else is prose. `pytest --rewrite` updates the output.

Each rule has a file. `details/` has the rarer cases, by subject.

`attempts/` shows whether an attempt begins, and what becomes of its run: see `attempt_script`.
"""
